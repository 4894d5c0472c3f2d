"""The engines that compute a target or a draft model, and their register."""
