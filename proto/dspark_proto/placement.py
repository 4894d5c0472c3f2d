"""Lets a transport receive a large frame's last array (*body*) straight into the verifier's reply buffer.

That saves a copy of a dense draft distribution, which is nearly all of a reply. Once a transport has a large frame's
header (*prefix*), it asks ``VerifierConnection.place`` where the last body belongs, receives it there, and returns a
:class:`PlacedFrame`. The frame is validated only then, and the buffer is not read before that.

A transport has at most one such write in progress, and neither returns nor asks about another frame meanwhile. So its
next call proves that the write has ended. If the round fails earlier, its buffer (its `Lease`) is *quarantined* until
that call, so that no other round gets it. Spec: SPEC.md, sections "Staging and leases" and "Plain TCP mapping".
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from .prefix import Key
from .staging import Lease, LeaseState

type Place = Callable[[memoryview], memoryview | None]
"""A function from a frame's prefix to the buffer for its last body, or to None if it is to be received as usual."""


@dataclass(frozen=True, slots=True, eq=False)
class PlacedFrame:
    """A whole frame in two parts: all bytes before the last body, and the last body, in the memory of ``place``."""

    head: memoryview = field(repr=False)
    body: memoryview = field(repr=False)

    def __len__(self) -> int:
        return len(self.head) + len(self.body)

    def __bytes__(self) -> bytes:
        return b"".join((self.head, self.body))


Received = memoryview | PlacedFrame
"""A frame that a client transport returns. It can be a `PlacedFrame` only if the transport's ``place`` is set."""


@dataclass(slots=True, eq=False)
class Write:
    """A write in progress: the frame with this ``prefix`` is received into ``memory``, which is part of ``lease``."""

    prefix: bytes
    key: Key | None
    lease: Lease
    memory: memoryview

    def matches(self, frame: PlacedFrame) -> bool:
        """Return whether ``frame`` is the announced frame, and has its body in ``memory``."""
        return frame.body is self.memory and frame.head[: len(self.prefix)] == self.prefix

    def end(self) -> None:
        """Record that the write has ended, and free the buffer if its round has failed meanwhile."""
        if self.lease.state is LeaseState.QUARANTINED and self.lease.key == self.key:
            self.lease.lift()
