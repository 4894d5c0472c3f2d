"""The parts of a `DraftLink`; the head of `draft_link` says how they work together."""
