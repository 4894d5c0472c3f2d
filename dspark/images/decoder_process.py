"""The child process that decodes image files.

It is separate from the image encoder's process, because only a process without weights or a GPU's address space can
have a tight limit on its memory.
"""

from dataclasses import astuple

from PIL import AvifImagePlugin

from dspark import system
from dspark.images.decoding import decode_image, decode_with_tone_mapping
from dspark.images.tone_mapping import ToneMapping
from dspark.process.calls.child import Handler, serve
from dspark.process.calls.messages import CallReply

MAX_MEMORY_BYTES = 1536 * 2**20
"""Enough for the largest permitted WebP file, whose decoder keeps several copies of the image."""


def _measure(file: bytes) -> CallReply:
    """Decode the whole file, to detect any damage. Reply with width, height and tone mapping ("" for the default)."""
    pixels, tone_mapping = decode_with_tone_mapping(file)
    height, width, _ = pixels.shape
    return CallReply([width, height, "" if tone_mapping == ToneMapping() else str(astuple(tone_mapping))])


def _decode(file: bytes) -> CallReply:
    pixels = decode_image(file)
    height, width, _ = pixels.shape
    return CallReply([width, height], pixels.tobytes())


def _make_handlers() -> dict[str, Handler]:
    system.limit_memory(MAX_MEMORY_BYTES)
    AvifImagePlugin.DEFAULT_MAX_THREADS = 2  # by default each core gets one, and their stacks count against the limit
    return {"measure": _measure, "decode": _decode}


if __name__ == "__main__":
    serve(_make_handlers)
