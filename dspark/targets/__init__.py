"""A target by its name: its files on disk or on the hub, opened whole or as the outline that drafting needs."""
