"""The sampler of the GPU engine. `sampler` is its interface."""
