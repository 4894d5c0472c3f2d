"""The settings that the server passes to the vision tower's process."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class TowerSettings:
    """What to load, and how to run it. Every field is plain JSON."""

    mmproj: str
    target: str
    """The path of the target's GGUF, of which only the headers are read."""
    threads: int = 1
    on_gpu: bool = False
    flash_attention: str = "auto"
    min_tokens: int | None = None
    """The tokens to which an encoder with a variable resolution scales an image up, or None for its default."""
    max_tokens: int | None = None
    """The tokens to which an encoder with a variable resolution scales an image down, or None for its default."""
    max_tile_tokens: int | None = None
    """The longest tile that the target takes, or None if it does not need a tile in one pass."""
    width: int | None = None
    """The values for each token that the target takes, or None if that is whatever llama.cpp says."""
