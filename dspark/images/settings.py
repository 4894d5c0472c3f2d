"""The settings that the server passes to the process of the image encoder (the vision tower)."""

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
    """The minimum tokens of an image, to which a variable-resolution encoder scales it up. None is its default."""
    max_tokens: int | None = None
    """The maximum tokens of an image, to which a variable-resolution encoder scales it down. None is its default."""
    max_tile_tokens: int | None = None
    """The most tokens of one image tile, if the target must compute a tile in one forward pass, and else None."""
    width: int | None = None
    """The embedding size per image token that the target requires, or None to accept the encoder's."""
