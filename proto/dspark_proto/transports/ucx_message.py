"""Packs the wire protocol's frames into UCX messages: several small frames back to back, or one large frame.

Every message costs both ends 20 to 50 us whatever its size, so the frames of a reply travel together. A large frame has
its own message, so that the other end can process it while the next arrives.

A message's *head* is the number of frames and their lengths, as u32, so that a damaged frame does not affect its
neighbours. Frames keep their order, are never split, and stay aligned to 64 bytes. Lengths are checked before use.
Spec: SPEC.md, section "UCX mapping".
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final

from ..buffers import aligned

MESSAGE_BYTES: Final = 64 * 1024
"""The most bytes of frames in one message, unless it holds a single frame."""

FRAMES_MAX: Final = 255
HEAD_BYTES_MAX: Final = 1024
"""The size of the head of a message with the most frames."""

_COUNT: Final = Struct("<I")
_HEAD_BY_FRAME_COUNT: Final = tuple(Struct(f"<{count + 1}I") for count in range(FRAMES_MAX + 1))


def messages_of(frames: Sequence[memoryview]) -> Iterator[Sequence[memoryview]]:
    """Split ``frames``, of which there is at least one, into the groups that share a message."""
    start = group_bytes = 0
    for end, frame in enumerate(frames):
        if end > start and (group_bytes + len(frame) > MESSAGE_BYTES or end - start == FRAMES_MAX):
            yield frames[start:end]
            start = end
            group_bytes = 0
        group_bytes += len(frame)
    yield frames[start:]


def message_bytes(frames: Sequence[memoryview]) -> int:
    """Return the length of the message that holds ``frames``."""
    return _head_bytes(len(frames)) + sum(map(len, frames))


def write_message(out: memoryview, frames: Sequence[memoryview]) -> None:
    """Write the message with ``frames`` to the beginning of ``out``, which is large enough."""
    start = _head_bytes(len(frames))
    out[:start] = _HEAD_BY_FRAME_COUNT[len(frames)].pack(len(frames), *map(len, frames)).ljust(start, b"\0")
    for frame in frames:
        end = start + len(frame)
        out[start:end] = frame
        start = end


def frames_of(message: memoryview, frame_bytes_max: int) -> list[memoryview] | None:
    """Return the frames of a message, or None if it is malformed or has a frame above the limit."""
    count = _COUNT.unpack_from(message)[0] if len(message) >= _COUNT.size else 0
    start = _head_bytes(count)
    if not 0 < count <= FRAMES_MAX or len(message) < start:
        return None
    head = _HEAD_BY_FRAME_COUNT[count]
    _, *sizes = head.unpack_from(message)
    if start + sum(sizes) != len(message) or max(sizes) > frame_bytes_max or any(message[head.size : start]):
        return None
    frames = []
    for size in sizes:
        frames.append(message[start : start + size])
        start += size
    return frames


def _head_bytes(count: int) -> int:
    """Return the size of the head for ``count`` frames, with its padding to 64 bytes."""
    return aligned(4 * (count + 1))
