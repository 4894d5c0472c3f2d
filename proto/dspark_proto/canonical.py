"""Encodes and decodes a frame's fields (its *control*) in canonical msgpack, so that each value has one encoding.

msgpack itself has no canonical form, and its decoders accept overlong encodings. The protocol's subset (its *profile*)
allows only arrays, unsigned integers, byte strings and ASCII strings, in their shortest forms, at most three arrays
deep. The decoder enforces that by re-encoding and comparing. Spec: SPEC.md, section "Control profile".
"""

from typing import Final, cast

import msgpack  # type: ignore[import-untyped]  # ships no annotations

from .buffers import Buffer
from .errors import RemoteProtocolError
from .limits import CONTROL_DEPTH_MAX, STATS_COUNTERS_MAX
from .registry import ErrorCode

Scalar = int | bytes | str
type Value = Scalar | list[Value]

ARRAY_LENGTH_MAX: Final = STATS_COUNTERS_MAX
"""The longest allowed array. msgpack allocates the length that a header claims, at up to 1,024 levels of nesting."""

_SCALARS: Final = frozenset((int, bytes, str))

_PACKER: Final = msgpack.Packer(use_bin_type=True, autoreset=True)
"""A shared packer, since creating one costs as much as packing five messages. ``pack`` holds the GIL, so it is safe."""


def encode_canonical(values: list[Value]) -> bytes:
    """Encode ``values``. Their types are not checked, because the message classes have done that."""
    return cast(bytes, _PACKER.pack(values))


def decode_canonical(control: Buffer, where: str = "control") -> list[Value]:
    """Decode ``control``. Raises :class:`RemoteProtocolError` NONCANONICAL for any but the canonical encoding."""
    try:
        values = msgpack.unpackb(control, use_list=True, max_array_len=ARRAY_LENGTH_MAX, max_map_len=0, max_ext_len=0)
    except (ValueError, msgpack.UnpackException, RecursionError) as error:
        raise RemoteProtocolError(ErrorCode.NONCANONICAL, where) from error
    if type(values) is not list or not _in_profile(values, CONTROL_DEPTH_MAX):
        raise RemoteProtocolError(ErrorCode.NONCANONICAL, where)
    if encode_canonical(values) != control:
        raise RemoteProtocolError(ErrorCode.NONCANONICAL, where)
    return values


def _in_profile(values: list[Value], depth: int) -> bool:
    """Whether all values have a profile type (``bool`` is not ``int`` here) and nest at most ``depth`` arrays."""
    for value in values:
        kind = type(value)
        if kind in _SCALARS:
            continue
        if kind is not list or depth == 1 or not _in_profile(cast("list[Value]", value), depth - 1):
            return False
    return True
