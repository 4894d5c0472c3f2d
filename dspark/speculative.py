"""The names that the guide of the drafting client imports from here."""

from dspark.startup.speculative import SpeculativeConfig, resolve

__all__ = ["SpeculativeConfig", "resolve"]
