"""The drafter inside DeepSeek-V4's checkpoints (`mtp.*`): its config, its tensors and its network."""
