"""Drafters that run inside the round of the engine `cuda`, on the GPU and in the KV cache of their target."""
