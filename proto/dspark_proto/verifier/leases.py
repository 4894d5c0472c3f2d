"""The verifier's staging memory, and whether a transport may still be writing into it.

Invariant: the block of a dead round is not leased again while a transport can write into it. Spec: SPEC.md, section
"Staging and leases".
"""

from collections.abc import Callable

from ..buffers import Buffer
from ..negotiation import Negotiated
from ..placement import PlacedFrame, Write
from ..slots import (
    VerifierSlot,
)
from ..staging import Lease, LeaseState, Staging


class ReceiveLeases:
    """``write`` is the write that a transport has announced; with ``direct_receive`` it writes unannounced."""

    def __init__(self, allocate: Callable[[int], Buffer], direct_receive: bool) -> None:
        self._allocate = allocate
        self.direct_receive = direct_receive
        self.staging: Staging | None = None
        self.write: Write | None = None

    def start(self, terms: Negotiated) -> None:
        """Take all staging of the connection, once; blocks that are still consumed outlive a reconnect."""
        wanted = (terms.max_in_flight, terms.reply_bytes)
        kept = self.staging
        if kept is None or (len(kept.leases), len(kept.leases[0].storage)) != wanted:
            self.staging = Staging(*wanted, self._allocate)

    def pool(self) -> Staging:
        """The staging of an accepted connection."""
        assert self.staging is not None
        return self.staging

    def drop(self, slot: VerifierSlot) -> None:
        """Give up the block of the slot's dead round: it is free, or quarantined if a transport may write into it."""
        lease = slot.lease
        slot.lease = None
        if lease is None or lease.state is not LeaseState.LEASED:
            return
        if self.direct_receive or (self.write is not None and self.write.lease is lease):
            lease.quarantine()
        else:
            lease.abandon()

    def begin_write(self, prefix: memoryview, lease: Lease, memory: memoryview) -> None:
        """A transport starts to write the last body of the frame with ``prefix`` to ``memory``, a part of ``lease``."""
        self.write = Write(bytes(prefix), lease.key, lease, memory)

    def end_write(self) -> Write | None:
        """End the announced write and return it. A transport that delivers or announces a frame has stopped writing."""
        write = self.write
        self.write = None
        if write is not None:
            write.end()
        return write

    def written(self, frame: Buffer | PlacedFrame) -> tuple[Write | None, Buffer]:
        """End the announced write. Returns it if it made ``frame``, and the bytes of ``frame`` outside staging."""
        write = self.end_write()
        if not isinstance(frame, PlacedFrame):
            return None, frame
        return write if write is not None and write.made(frame) else None, frame.head
