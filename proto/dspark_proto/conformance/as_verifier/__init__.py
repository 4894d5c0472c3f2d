"""The harness in the verifier's place, where it tests a drafter."""

from .under_test import DrafterUnderTest

__all__ = ("DrafterUnderTest",)
