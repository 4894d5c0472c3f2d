"""Re-exports the speculative config under the public import path that the manual shows."""

from dspark.startup.speculative import SpeculativeConfig, resolve

__all__ = ["SpeculativeConfig", "resolve"]
