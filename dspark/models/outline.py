"""The name that the guide of the drafting client imports from here."""

from dspark.targets.outline import open_outline

__all__ = ["open_outline"]
