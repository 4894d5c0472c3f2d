"""The torch engine, which runs on GPUs, and is the reference for the CPU kernels. `engine.py` is the entry point."""
