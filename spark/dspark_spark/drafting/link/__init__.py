"""The parts of a `DraftLink`. The docstring of `draft_link` says how they work together."""
