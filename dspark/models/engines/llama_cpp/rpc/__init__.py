"""Layer offload to other machines, through llama.cpp's RPC back end.

dspark puts a proxy at each end of the connection:

    llama.cpp's client -> `RpcProxy` -> network -> `Lender` -> llama.cpp's server, in a `child` process

With `--rpc HOST:PORT`, the far end is a plain ggml-rpc-server instead of a lender.
"""
