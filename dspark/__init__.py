"""An LLM server with lossless speculative decoding, whose drafter can run on another machine."""

__version__ = "0.5.0.dev0"
