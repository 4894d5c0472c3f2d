"""DSpark and DFlash drafters on a GPU, where a round is one upload, a few CUDA graphs, and one download."""
