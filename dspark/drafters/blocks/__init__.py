"""Drafters that read taps and compute a whole block in one pass: DSpark and DFlash, and what DeepSeek-V4 shares."""
