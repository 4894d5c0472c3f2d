"""The child process that decodes image files.

It is separate from the vision tower's, because only a process that holds neither weights nor a GPU's address space can
have a tight limit on its memory.
"""

from __future__ import annotations

from dspark import system
from dspark.images.child_process import Handler, Reply, serve
from dspark.images.decoding import decode_image

MAX_MEMORY_BYTES = 3 << 29
"""Enough for the largest permitted WebP file, whose decoder keeps several copies of the image."""


def _measure(file: bytes) -> Reply:
    """Decode the whole file, so that any damage shows, and return only its width and height."""
    height, width, _ = decode_image(file).shape
    return Reply([width, height])


def _decode(file: bytes) -> Reply:
    pixels = decode_image(file)
    height, width, _ = pixels.shape
    return Reply([width, height], pixels.tobytes())


def _make_handlers() -> dict[str, Handler]:
    system.limit_memory(MAX_MEMORY_BYTES)
    return {"measure": _measure, "decode": _decode}


if __name__ == "__main__":
    serve(_make_handlers)
