"""A hostile network between a host and a guest, which mutates, replays, reflects and floods by a seeded generator."""

from collections.abc import Iterator
from contextlib import suppress
from random import Random
from typing import Any, Final

import msgpack  # type: ignore[import-untyped]

from dspark_proto.join import messages as m
from dspark_proto.join.session import NUMBER_BYTES, STREAMS_MAX
from tests.lab.fuzzing.byte_mutations import EDGES
from tests.lab.fuzzing.join_trials import HOST, JoinTrial, LinkTrial
from tests.lab.fuzzing.mutator import UNCHANGED
from tests.lab.fuzzing.pair import Parcel

_PAIRING_FRAMES = 32
_LINK_FRAMES = 128
_ODD: Final[tuple[object, ...]] = (None, True, -1, 0.5, float("nan"), "", "\x1b[2J", "a" * 1001, b"", [], {}, [[]])


def _field(rng: Random, message: bytes, other: bytes) -> bytes:
    """One value, at any depth, is removed or becomes another. Names, which could be paths, are chosen more often."""
    with suppress(ValueError, TypeError, IndexError):  # DATA has no map
        places = list(_places(fields := msgpack.unpackb(message[1:])))
        holder, key = rng.choice(places + [place for place in places if place[1] == "name"] * 4)
        old = holder[key]
        holder[key] = _near(rng, old) if rng.random() < 0.6 else rng.choice(rng.choice((EDGES, _ODD)))
        if rng.random() < 0.1:
            del holder[key]
        return message[:1] + bytes(msgpack.packb(fields))
    return _bit(rng, message, other)


def _near(rng: Random, old: Any) -> Any:
    if isinstance(old, str):
        return rng.choice(("../", "/", "a\\", "x")) + old
    return rng.randbytes(len(old)) if isinstance(old, bytes) else old + 1 if isinstance(old, int) else old * 2


def _places(value: Any) -> Iterator[tuple[Any, Any]]:
    for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield value, key
        yield from _places(value[key])


def _bit(rng: Random, message: bytes, _other: bytes) -> bytes:
    bent = bytearray(message)
    bent[rng.randrange(len(bent))] ^= 1 << rng.randrange(8)
    return bytes(bent)


def _cut(rng: Random, message: bytes, _other: bytes) -> bytes:
    return message[: rng.randrange(len(message))]


def _splice(rng: Random, message: bytes, other: bytes) -> bytes:
    return message[: rng.randrange(len(message) + 1)] + other[rng.randrange(len(other)) :]


def _type(rng: Random, message: bytes, _other: bytes) -> bytes:
    return bytes([rng.choice((m.DATA, *m.TYPES, 255))]) + message[1:]


def _nest(rng: Random, message: bytes, _other: bytes) -> bytes:
    return message[:1] + rng.choice((b"\x91", b"\x81\xa0", b"\xdc\xff\xff", b"\xd4\xff")) * rng.choice((1, 300, 2000))


def _replay(_rng: Random, _message: bytes, other: bytes) -> bytes:
    """Replace the message with another one, which may have travelled in either direction."""
    return other


_BENDS: Final = (_field, _field, _field, _field, _bit, _bit, _cut, _splice, _type, _nest, _replay)


def parcels(rng: Random, trial: JoinTrial) -> Iterator[tuple[Parcel, str]]:
    """What to feed in place of what the ends say, each with how it came about."""
    seen: list[bytes] = []
    is_link = isinstance(trial, LinkTrial)
    share = rng.choice((0.05, 0.15, 0.4))
    while trial.sent and len(seen) < (_LINK_FRAMES if is_link else _PAIRING_FRAMES):
        to, frame = trial.sent.popleft()
        seen.append(frame[NUMBER_BYTES:] if is_link else frame)
        messages = [seen[-1]]
        how = UNCHANGED
        if rng.random() < share * max(1, len(frame) / 200):  # a TASK has many more fields than the rest
            bend = rng.choice(_BENDS)
            messages = [bend(rng, seen[-1], rng.choice(seen))]
            how = f"join{bend.__name__}"
        if not isinstance(trial, LinkTrial):
            yield Parcel(to, messages[0]), how
            continue
        step = 0
        if (chance := rng.random()) < 0.01:
            step = rng.choice((-1, 1, 256))
            how = "join_count"
        elif chance < 0.02:
            messages = _flood(rng, trial.opened[to], 2 if to is HOST else 1)
            how = "join_flood"
        for message in messages:  # a paired peer can give any message the right count
            count = (trial.taken[to] + step) % 256**NUMBER_BYTES
            yield Parcel(to, count.to_bytes(NUMBER_BYTES, "little") + message), how


def _flood(rng: Random, opened: list[int], first: int) -> list[bytes]:
    """One stream or one frame of DATA more than a peer may send."""
    stream = first + 2 * len(opened)
    opens = [m.encode(m.Open(stream=stream + 2 * step, service=m.DRAFTS)) for step in range(STREAMS_MAX + 1)]
    data = m.encode(m.Data(stream, bytes(m.DATA_BYTES_MAX)))
    return rng.choice((opens, [opens[0], *[data] * (m.WINDOW_BYTES // m.DATA_BYTES_MAX + 1)]))
