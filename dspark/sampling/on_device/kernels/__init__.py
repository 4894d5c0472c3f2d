"""The Triton kernels of the sampler. `launches` says in which order they run."""
