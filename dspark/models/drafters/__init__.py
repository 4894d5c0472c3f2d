"""DSpark checkpoints: their config in each trainer's layout, and their tensors."""
