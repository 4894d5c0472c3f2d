"""The verifier's *staging*: preallocated buffers into which it receives a drafter's replies (SPEC.md 11).

All *blocks* are allocated when the connection is accepted, at the size of the largest reply. Each round of drafting
*leases* a block under its key (slot, generation, round). The block is free again when its last consumer has released
it. If a round fails while a transport may still write into its block, the block is *quarantined*: it is not leased
again until the transport has stopped.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from .buffers import Buffer, aligned, byte_view
from .errors import LocalProtocolError
from .memory import aligned_memory
from .prefix import Key
from .registry import ErrorCode
from .rows import ReplyLayout
from .states import State


class LeaseState(State):
    """The state of a staging block."""

    FREE = "free"
    LEASED = "leased"
    FILLED = "filled"
    QUARANTINED = "quarantined"


LEASE: Final[dict[LeaseState, dict[str, LeaseState]]] = {
    LeaseState.FREE: {"lease": LeaseState.LEASED},
    LeaseState.LEASED: {
        "fill": LeaseState.FILLED,
        "abandon": LeaseState.FREE,
        "quarantine": LeaseState.QUARANTINED,
    },
    LeaseState.FILLED: {"drain": LeaseState.FREE},
    LeaseState.QUARANTINED: {"lift": LeaseState.FREE},
}
"""The transitions, as state -> action -> next state. Any other action is the caller's mistake."""


@dataclass(slots=True, eq=False)
class Lease:
    """One reply buffer and its state. ``key`` and ``layout`` describe the reply that it is reserved for."""

    storage: memoryview = field(repr=False)
    state: LeaseState = LeaseState.FREE
    key: Key | None = None
    layout: ReplyLayout | None = None
    consumers: int = 0

    def take(self, key: Key, layout: ReplyLayout) -> None:
        """Lease a free block for ``key``."""
        self._move("lease")
        self.key = key
        self.layout = layout

    @property
    def block(self) -> memoryview:
        """The writable bytes of the leased layout."""
        if self.layout is None:
            raise LocalProtocolError(ErrorCode.STAGING_EXHAUSTED, "lease", "take the lease first")
        return self.storage[: self.layout.total_bytes]

    def fill(self) -> None:
        """Mark the reply as complete and valid, with one consumer."""
        self._move("fill")
        self.consumers = 1

    def retain(self) -> None:
        """Add a consumer; each must call :meth:`release` once."""
        if self.state is not LeaseState.FILLED:
            raise LocalProtocolError(ErrorCode.STAGING_EXHAUSTED, "lease.retain", "the lease is not filled")
        self.consumers += 1

    def release(self) -> None:
        """Remove a consumer, and free the block after the last. Its views must not be used afterwards."""
        if self.state is LeaseState.FILLED and self.consumers > 1:
            self.consumers -= 1
            return
        self._move("drain")
        self._clear()

    def abandon(self) -> None:
        """Free the block of a failed round, into which nothing writes any more."""
        self._move("abandon")
        self._clear()

    def quarantine(self) -> None:
        """Set aside the block of a failed round, because a transport may still write into it."""
        self._move("quarantine")

    def lift(self) -> None:
        """Free a quarantined block, once the transport has confirmed that it has stopped writing."""
        self._move("lift")
        self._clear()

    def _move(self, action: str) -> None:
        next_state = LEASE[self.state].get(action)
        if next_state is None:
            remedy = f"not allowed while the lease is {self.state.value}"
            raise LocalProtocolError(ErrorCode.STAGING_EXHAUSTED, f"lease.{action}", remedy)
        self.state = next_state

    def _clear(self) -> None:
        self.key = None
        self.layout = None
        self.consumers = 0


class Staging:
    """A fixed set of blocks of ``block_bytes`` each.

    There are ``lease_count`` blocks. ``allocate(bytes)`` is called once, and returns zeroed writable memory for all of
    them. A caller passes page-locked memory where it can.
    """

    def __init__(self, lease_count: int, block_bytes: int, allocate: Callable[[int], Buffer] = aligned_memory) -> None:
        stride = aligned(block_bytes)
        storage = byte_view(allocate(lease_count * stride))
        starts = range(0, lease_count * stride, stride)
        self.leases: Final = tuple(Lease(storage[start : start + block_bytes]) for start in starts)

    def count(self, state: LeaseState) -> int:
        return sum([lease.state is state for lease in self.leases])

    def has_free(self, wanted: int) -> bool:
        """Return whether ``wanted`` blocks are free. It stops early, because there are many blocks."""
        for lease in self.leases:
            if wanted <= 0:
                break
            if lease.state is LeaseState.FREE:
                wanted -= 1
        return wanted <= 0

    def take(self, key: Key, layout: ReplyLayout) -> Lease:
        """Lease a free block. Raises :class:`LocalProtocolError` STAGING_EXHAUSTED when none is free."""
        for lease in self.leases:
            if lease.state is LeaseState.FREE:
                lease.take(key, layout)
                return lease
        remedy = "release consumed proposals, or negotiate more rounds in flight"
        raise LocalProtocolError(ErrorCode.STAGING_EXHAUSTED, "STEP", remedy)

    def lift_quarantine(self, key: Key) -> None:
        """Free the quarantined block of ``key``; a key that holds none is a caller's error."""
        for lease in self.leases:
            if lease.state is LeaseState.QUARANTINED and lease.key == key:
                lease.lift()
                return
        raise LocalProtocolError(ErrorCode.STAGING_EXHAUSTED, "lease", "no block is quarantined for this key")
