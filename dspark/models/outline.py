"""Re-exports `open_outline`, which loads a target's stub for a drafter, under the path that the documentation uses."""

from dspark.targets.outline import open_outline

__all__ = ["open_outline"]
