"""Drafters that compute all draft positions (a block) in one pass: DSpark and DFlash.

They read the target's hidden states (taps). DeepSeek-V4's drafter reuses much of this package.

The worker reads the target's embedding, so that a drafter's checkpoint need not repeat it.
"""
