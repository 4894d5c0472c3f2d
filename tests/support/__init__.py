"""Helpers that tests of several folders share: pytest plugins, tiny models, stand-ins, and child processes."""
