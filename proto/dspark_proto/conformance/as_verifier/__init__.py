"""Plays the verifier, so that conformance cases can test a drafter."""

from .under_test import DrafterHarness

__all__ = ("DrafterHarness",)
