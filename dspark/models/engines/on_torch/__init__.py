"""Networks on torch's operators: the reference, and what runs on GPUs."""
