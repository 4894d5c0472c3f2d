"""Rounds that stay on a GPU: one upload, a few graphs, and one download."""
