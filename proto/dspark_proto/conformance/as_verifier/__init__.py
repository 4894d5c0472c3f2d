"""Plays the verifier, so that conformance cases can test a drafter."""
