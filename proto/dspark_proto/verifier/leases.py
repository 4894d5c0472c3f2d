"""Keeps the verifier's reply buffers safe from a transport that receives directly into them (SPEC.md 11).

Each round of drafting *leases* a block of the staging. If the round fails while a transport may still write into its
block, the block is *quarantined*: it is not leased again until the write has ended.
"""

from collections.abc import Callable

from ..buffers import Buffer
from ..negotiation import Negotiated
from ..placement import PlacedFrame, Write
from ..slots import VerifierSlot
from ..staging import Lease, LeaseState, Staging


class ReceiveLeases:
    """Owns the staging.

    ``write`` is the write in progress that a transport has announced with `begin_write`. ``direct_receive`` says that
    the transport may write at any time, without announcing it.
    """

    def __init__(self, allocate: Callable[[int], Buffer], direct_receive: bool) -> None:
        self._allocate = allocate
        self.direct_receive = direct_receive
        self.staging: Staging | None = None
        self.write: Write | None = None

    def start(self, terms: Negotiated) -> None:
        """Allocate the staging, unless the old staging has the same sizes. Blocks in use outlive a reconnect."""
        staging_shape = (terms.max_in_flight, terms.reply_bytes)
        old_staging = self.staging
        if old_staging is None or (len(old_staging.leases), len(old_staging.leases[0].storage)) != staging_shape:
            self.staging = Staging(*staging_shape, self._allocate)

    def pool(self) -> Staging:
        """Return the staging. The connection must have been accepted."""
        assert self.staging is not None
        return self.staging

    def drop(self, slot: VerifierSlot) -> None:
        """Free the block of the slot's failed round, or quarantine it if a transport may write into it."""
        lease = slot.lease
        slot.lease = None
        if lease is None or lease.state is not LeaseState.LEASED:
            return
        if self.direct_receive or (self.write is not None and self.write.lease is lease):
            lease.quarantine()
        else:
            lease.abandon()

    def begin_write(self, prefix: memoryview, lease: Lease, memory: memoryview) -> None:
        """Record that a transport writes the last body of the frame with the header ``prefix`` into ``memory``."""
        self.write = Write(bytes(prefix), lease.key, lease, memory)

    def end_write(self) -> Write | None:
        """End the announced write and return it. A transport that delivers or announces a frame has stopped writing."""
        write = self.write
        self.write = None
        if write is not None:
            write.end()
        return write

    def written(self, frame: Buffer | PlacedFrame) -> tuple[Write | None, Buffer]:
        """End the announced write. Return it if it belongs to ``frame``, and the frame's bytes outside the staging."""
        write = self.end_write()
        if not isinstance(frame, PlacedFrame):
            return None, frame
        matching_write = write if write is not None and write.matches(frame) else None
        return matching_write, frame.head
