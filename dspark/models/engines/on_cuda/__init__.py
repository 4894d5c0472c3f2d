"""The engine `cuda`: the torch decoder on Triton kernels, with a paged KV cache."""
