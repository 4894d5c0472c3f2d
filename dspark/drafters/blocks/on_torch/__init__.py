"""The DSpark and DFlash networks on torch, which are the reference implementation and run on GPUs."""
