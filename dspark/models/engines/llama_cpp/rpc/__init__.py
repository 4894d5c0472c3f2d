"""A model over several machines, by llama.cpp's RPC back end. dspark stands at both ends of its connection."""
