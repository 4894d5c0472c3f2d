"""Sends and receives frames through one UCX worker, for both ends of the RDMA transport (SPEC.md, "UCX mapping").

Frames travel in tagged messages (see ``ucx_message``). The 64-bit tag names the *link*, which is the connection to one
peer, and UCX keeps each link's order. A *card* is an RDMA device. *Staging* is registered memory, which is cut into
*blocks*. Sending copies the frames into a block, because UCX reads them after ``send`` has returned. UCX makes progress
only when it is called, in the next ``send`` or ``poll``.

A message is probed first, so that its length is known and bounded before it gets memory. Pre-posted receives would save
only 2 to 8 us per message, and each link would have to hold memory for its largest possible message.

- UCX uses only the transports that ``UCX_TLS`` names, and only registered memory. Each link's staging is registered at
  its start, and more only for a message that does not fit.
- A block is reused only after its transfer has completed.
- A link ends if its messages wait for more memory than there is.
- UCX buffers unprobed messages below its rendezvous threshold without a bound, so a peer must be trusted that far.
- The classes here are not thread-safe.
"""

import os
import re
import select
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from ..buffers import Buffer, byte_view
from .base import TransportError
from .block_pool import MIN_BLOCK_BYTES, BlockPool
from .bounds import LinkLimits
from .ucx_library import Array, Registration, check_memlock, count_cards, has_verbs, lanes_of, ucx
from .ucx_meeting import Introduction
from .ucx_message import HEAD_BYTES_MAX, frames_of, message_bytes, messages_of, write_message
from .ucx_path import describe

_CLOSE_PERIOD_NS: Final = 10_000_000
_CLOSE_ATTEMPTS: Final = 3
_HANDLE_ERRORS: Final = True  # makes an endpoint report a dead peer
_CLOSE_WAIT_S: Final = 0.1
"""How long ``close`` waits for the transfers of ended links, each of which keeps the UCX worker alive."""

_PROGRESS_MAX: Final = 4096
"""The most progress calls in a row. A UCX without memory reports progress for ever, and the caller has deadlines."""

_UCX_INTERNAL_BYTES: Final = 96 * 2**20
"""What UCX may pin on each card beside the staging. On Soft-RoCE it is 58 MiB; real cards have more transports."""

_WARM_UP_BYTES: Final = (256, 2048, 8192, 32768)
"""The sizes of the dummy messages with which a link on a card begins, under a tag that the other end discards.

UCX registers its own buffers when it first uses a protocol, which it chooses by size. That must not delay a round.
"""

_RC_SETTINGS: Final = {"RC_TIMEOUT": "20ms"}
"""The timeout for resending a lost last packet. UCX's default of one second would be a round's whole deadline.

The link ends after seven such attempts in a row.
"""

_TCP_SETTINGS: Final = {"TCP_TX_SEG_SIZE": "256k", "TCP_RX_SEG_SIZE": "512k", "RNDV_THRESH": "1m"}
"""The settings that apply only when UCX runs over TCP.

Its default segments of 8 KiB make a large frame up to three times as slow. A rendezvous costs two more wake-ups before
any byte of a STEP moves, which is worthwhile only with RDMA.
"""

_NON_RDMA_TRANSPORTS: Final = {"tcp", "self", "shm", "sm", "mm", "posix", "sysv", "cma"}
"""Transports that work on memory that is not locked."""

_WAITING_BYTES_FACTOR: Final = 2
"""A link ends if its waiting messages exceed this multiple of the receive memory."""

_ANY_TAG: Final = ucx.UCXXTag(0), ucx.UCXXTagMask(0)


@dataclass(slots=True, eq=False)
class UcxTransfer:
    """A message under way, in or out, and the block that UCX uses for it."""

    request: Any
    block: memoryview
    size: int


@dataclass(slots=True, eq=False)
class UcxPeer:
    """The state of one link. Without an ``endpoint``, it can receive but not yet send."""

    tag: int  # of incoming messages
    endpoint: Any = None
    send_tag: Any = None
    waiting: deque[Any] = field(default_factory=deque)  # probed messages that have no block yet
    waiting_bytes: int = 0
    receiving: deque[UcxTransfer] = field(default_factory=deque)
    sending: deque[UcxTransfer] = field(default_factory=deque)
    sending_bytes: int = 0
    is_broken: bool = False


class UcxLink:
    """The UCX side of a client or of a server: one UCX worker for all its links.

    Raises :class:`TransportError` when ``UCX_TLS`` is not set, or names what this machine does not have, and when
    the staging of a first link cannot be registered.
    """

    def __init__(self, limits: LinkLimits) -> None:
        ucx_tls = os.environ.get("UCX_TLS")
        if not ucx_tls:
            raise TransportError(
                "ucx: set UCX_TLS to the transports that may be used, for example rc,ud,self for RoCE or InfiniBand, "
                "or tcp,self; unset, UCX would fall back to TCP in silence"
            )
        self._limits = limits
        self._peers: dict[int, UcxPeer] = {}
        self._delivered_blocks: list[memoryview] = []
        self._abandoned: list[tuple[BlockPool, UcxTransfer]] = []
        """The abandoned transfers that UCX has not ended yet, each with the pool that its block returns to."""
        try:
            context = ucx.UCXContext(_settings(ucx_tls), (ucx.Feature.TAG, ucx.Feature.WAKEUP, ucx.Feature.RMA))
            self.cards: Final = count_cards(context)
            check_memlock(self.cards, _UCX_INTERNAL_BYTES + 2 * limits.staging_bytes)
            self._worker = ucx.UCXWorker(context)
            self._worker.init_blocking_progress_mode()
            self.address: Final = bytes(self._worker.address)
            # Connect to this worker itself, since only that makes UCX refuse transports that cannot detect a dead peer.
            own_address = ucx.UCXAddress.create_from_buffer(self.address)
            self._worker.create_endpoint_from_worker_address(own_address, _HANDLE_ERRORS).close_blocking(
                _CLOSE_PERIOD_NS, _CLOSE_ATTEMPTS
            )
        except ucx.UCXError as error:
            raise TransportError(_explain_unusable_transports(ucx_tls, error)) from None
        except OSError as error:
            raise TransportError(f"ucx: {error}: ucxx needs to write a file in /tmp") from None
        needs_lock = not set(ucx_tls.split(",")) <= _NON_RDMA_TRANSPORTS
        self._registered = [Registration(context, needs_lock, self.cards) for _ in range(2)]
        self._received, self._sent = (
            BlockPool(limits.receive_bytes_max, registration.extend) for registration in self._registered
        )
        try:
            self.reserve(1)
        except TransportError:
            self.close()
            raise
        self._descriptor: Final = self._worker.epoll_file_descriptor
        self._poller = select.poll()
        self._socket_poller = select.poll()
        self._poller.register(self._descriptor, select.POLLIN)
        self._wake_only_descriptors = {self._descriptor}
        self.needs_socket_check = False
        """Set when a watched socket was readable or a link has broken. The owner checks both, and clears it."""

    def reserve(self, links: int) -> None:
        """Register the staging for this many links. Raises :class:`TransportError`."""
        for pool in (self._received, self._sent):
            pool.reserve(links * self._limits.staging_bytes)

    def close(self) -> None:
        """Free the UCX worker and the staging, after the last link has ended.

        They pin 78 MiB or more, so they must not wait for the garbage collector. A stored traceback can keep this
        object alive.
        """
        if self._worker is None:
            return
        until = time.monotonic() + _CLOSE_WAIT_S
        self._probe()  # ucxx would receive what is left as the worker ends, and wait for its sender without a limit
        while self._abandoned and time.monotonic() < until:
            self._progress()
            self._probe()
        for registration in self._registered:
            registration.close()
        self._worker = None
        self._delivered_blocks.clear()
        del self._received, self._sent

    def attach(self, tag: int) -> UcxPeer:
        """Add a link whose frames will arrive with ``tag``."""
        peer = UcxPeer(tag)
        self._peers[tag] = peer
        return peer

    def connect(self, peer: UcxPeer, introduction: Introduction) -> None:
        """Make the link able to send. Marks it broken when UCX cannot reach the address."""
        try:
            address = ucx.UCXAddress.create_from_buffer(introduction.address)
            peer.endpoint = self._worker.create_endpoint_from_worker_address(address, _HANDLE_ERRORS)
        except ucx.UCXError:
            peer.is_broken = True
            return
        peer.send_tag = ucx.UCXXTag(introduction.tag ^ 1)  # a wrong tag, so that the peer discards the warm-up
        for size in _WARM_UP_BYTES:
            if self.cards and (block := self._sent.take(size, may_grow=False)) is not None:
                block[:size] = bytes(size)  # the block may hold another link's frames
                self._start_sending(peer, block, size)
        peer.send_tag = ucx.UCXXTag(introduction.tag)

    def path(self, peer: UcxPeer) -> str:
        """Transport, device and GID of this end of a link; empty without an endpoint that is alive."""
        return "" if peer.endpoint is None or self.is_lost(peer) else describe(lanes_of(peer.endpoint), self.address)

    def watch(self, descriptor: int) -> None:
        """Set ``needs_socket_check`` when this socket is found readable, until :meth:`unwatch`."""
        self._poller.register(descriptor, select.POLLIN)
        self._socket_poller.register(descriptor, select.POLLIN)

    def wake_on(self, descriptor: int) -> None:
        """End the sleep of ``wait`` when this descriptor is readable, without setting ``needs_socket_check``."""
        if descriptor not in self._wake_only_descriptors:
            self._wake_only_descriptors.add(descriptor)
            self._poller.register(descriptor, select.POLLIN)

    def unwatch(self, descriptor: int) -> None:
        """Forget a socket, at once when it has been closed."""
        self._poller.unregister(descriptor)
        self._socket_poller.unregister(descriptor)

    def send(self, peer: UcxPeer, frames: Sequence[Buffer], timeout_ms: int) -> bool:
        """Start sending copies of ``frames``. Return False, and send nothing, without an endpoint or memory."""
        parts = [byte_view(frame) for frame in frames]
        room_bytes = self._limits.queue_bytes_max - sum(map(len, parts))
        if peer.endpoint is None or not self.drains_to(peer, room_bytes, timeout_ms) or peer.is_broken:
            return False
        blocks: list[tuple[memoryview, int]] = []
        for message in messages_of(parts):
            size = message_bytes(message)
            block = self._sent.take(size)
            if block is None:
                for taken, _ in blocks:
                    self._sent.give(taken)
                return False
            write_message(block, message)
            blocks.append((block, size))
        for block, size in blocks:
            self._start_sending(peer, block, size)
        if peer.sending and not peer.sending[-1].request.completed:
            self._progress()
        return not peer.is_broken

    def drains_to(self, peer: UcxPeer, backlog_bytes: int, timeout_ms: int) -> bool:
        """Wait up to ``timeout_ms`` until at most ``backlog_bytes`` are in flight. A broken link returns True."""
        until = time.monotonic() + timeout_ms / 1000
        is_late = False
        while True:
            self._free_sent_blocks(peer)
            if peer.is_broken or not peer.sending or peer.sending_bytes <= backlog_bytes:
                return True
            if is_late:
                return False
            remaining_ms = (until - time.monotonic()) * 1000
            is_late = remaining_ms <= 0
            self.wait(remaining_ms)
            self._progress()

    def _start_sending(self, peer: UcxPeer, block: memoryview, size: int) -> None:
        try:
            request = peer.endpoint.tag_send(Array(block[:size]), peer.send_tag)
        except ucx.UCXError:
            peer.is_broken = True
            self._sent.give(block)
            return
        peer.sending.append(UcxTransfer(request, block, size))
        peer.sending_bytes += size

    def _free_sent_blocks(self, peer: UcxPeer) -> None:
        for _ in range(len(peer.sending)):
            transfer = peer.sending.popleft()
            if not transfer.request.completed:
                peer.sending.append(transfer)
                continue
            peer.is_broken |= not _succeeded(transfer.request)
            peer.sending_bytes -= transfer.size
            self._sent.give(transfer.block)

    def arrived(self) -> list[tuple[UcxPeer, memoryview]]:
        """Return the received frames, in order for each link. This invalidates the frames of the previous call."""
        for block in self._delivered_blocks:
            self._received.give(block)
        self._delivered_blocks.clear()
        self._progress()
        self._probe()
        frames: list[tuple[UcxPeer, memoryview]] = []
        for peer in self._peers.values():
            if peer.sending:
                self._free_sent_blocks(peer)
            if peer.waiting or peer.receiving:
                frames += [(peer, frame) for frame in self._receive(peer)]
            self.needs_socket_check |= peer.is_broken
        return frames

    def _progress(self) -> None:
        for _ in range(_PROGRESS_MAX):
            if not self._worker.progress_once():
                return

    def _probe(self) -> None:
        """Queue each new message on its link. A message of an unknown link is received and discarded."""
        while (probed_message := self._worker.tag_probe(*_ANY_TAG, remove=True)).matched:
            peer = self._peers.get(probed_message.sender_tag.value)
            if peer is None or peer.is_broken or probed_message.length > self._limits.frame_bytes_max + HEAD_BYTES_MAX:
                self._discard_message(probed_message)
                if peer is not None:
                    peer.is_broken = True
            else:
                peer.waiting.append(probed_message)
                peer.waiting_bytes += max(probed_message.length, MIN_BLOCK_BYTES)
                peer.is_broken = peer.waiting_bytes > _WAITING_BYTES_FACTOR * self._limits.receive_bytes_max
        if any(transfer.request.completed for _, transfer in self._abandoned):
            self._free_abandoned_blocks()

    def _free_abandoned_blocks(self) -> None:
        """Free the blocks of abandoned transfers that have ended. UCX may have revoked the registration to end them."""
        stray = self._abandoned
        self._abandoned = []
        for pool, transfer in stray:
            if transfer.request.completed:
                pool.give(transfer.block)
            else:
                self._abandoned.append((pool, transfer))
        for registration in self._registered:
            registration.renew()

    def _discard_message(self, probed_message: Any) -> None:
        transfer = self._start_receiving(probed_message)
        if transfer is None:
            return
        if transfer.request.completed:
            self._received.give(transfer.block)
        else:
            self._abandoned.append((self._received, transfer))

    def _start_receiving(self, probed_message: Any, may_grow: bool = True) -> UcxTransfer | None:
        """Receive a probed message into a block; None when there is no memory for it."""
        block = self._received.take(probed_message.length, may_grow)
        if block is None:
            return None
        request = self._worker.tag_recv_with_handle(Array(block[: max(1, probed_message.length)]), probed_message)
        return UcxTransfer(request, block, probed_message.length)

    def _receive(self, peer: UcxPeer) -> Iterator[memoryview]:
        """Start receiving the link's waiting messages, and yield the frames that are complete."""
        while peer.waiting and not peer.is_broken:
            # A burst waits for the memory of the link's earlier messages, rather than have more registered in a round.
            transfer = self._start_receiving(peer.waiting[0], may_grow=not peer.receiving)
            if transfer is None:
                # Only frames that are in use or in flight can free memory. Without any, the wait would never end.
                is_any_receiving = any(other.receiving for other in self._peers.values())
                peer.is_broken = not (self._delivered_blocks or is_any_receiving)
                break
            peer.receiving.append(transfer)
            peer.waiting.popleft()
            peer.waiting_bytes -= max(transfer.size, MIN_BLOCK_BYTES)
        if peer.receiving and not peer.receiving[-1].request.completed:
            self._progress()
        while not peer.is_broken and peer.receiving and peer.receiving[0].request.completed:
            transfer = peer.receiving.popleft()
            self._delivered_blocks.append(transfer.block)
            message = transfer.block[: transfer.size].toreadonly()
            frames = frames_of(message, self._limits.frame_bytes_max) if _succeeded(transfer.request) else None
            peer.is_broken = frames is None
            yield from frames or ()

    def detach(self, peer: UcxPeer) -> None:
        """End a link, and cancel what is under way. Its blocks are used again when UCX confirms that, or never."""
        del self._peers[peer.tag]
        peer.is_broken = True
        if peer.endpoint is not None:
            peer.endpoint.close_blocking(_CLOSE_PERIOD_NS, _CLOSE_ATTEMPTS)
        self._abandoned += [(self._sent, transfer) for transfer in peer.sending]
        self._abandoned += [(self._received, transfer) for transfer in peer.receiving]
        self._free_abandoned_blocks()
        for probed_message in peer.waiting:
            self._discard_message(probed_message)

    def is_lost(self, peer: UcxPeer) -> bool:
        """Whether the link has failed."""
        return peer.is_broken or (peer.endpoint is not None and not peer.endpoint.alive)

    def wait(self, timeout_ms: float) -> bool:
        """Sleep until ``arrived`` may find something or a watched socket is readable, and return whether that is so.

        With a timeout of 0, only UCX is polled.
        """
        if timeout_ms <= 0:
            return bool(self._worker.progress_once())
        if not self._worker.arm():
            return True
        ready_descriptors = self._poller.poll(timeout_ms)
        self.needs_socket_check |= any(
            descriptor not in self._wake_only_descriptors for descriptor, _ in ready_descriptors
        )
        return bool(ready_descriptors)

    def poll_sockets(self) -> None:
        """Poll only the watched sockets, and update ``needs_socket_check``."""
        self.needs_socket_check |= bool(self._socket_poller.poll(0))

    @property
    def quarantined(self) -> int:
        """The number of blocks of ended links whose transfers UCX has not yet confirmed as ended."""
        return len(self._abandoned)


def _succeeded(request: Any) -> bool:
    try:
        request.check_error()
    except ucx.UCXError:
        return False
    return True


def _settings(ucx_tls: str) -> dict[str, str]:
    """Return the settings of a UCX context. The user's environment variables take precedence."""
    names = set(ucx_tls.split(","))
    defaults = _TCP_SETTINGS if names <= {"tcp", "self"} else {}
    if not all(name in _NON_RDMA_TRANSPORTS or name.startswith("ud") for name in names) and has_verbs():
        defaults = _RC_SETTINGS
    # A setting here would also override a specific transport's variable, such as UCX_RC_MLX5_TIMEOUT.
    user_variables = {re.sub("^UCX_(RC_VERBS|RC_MLX5|DC_MLX5)_", "UCX_RC_", name) for name in os.environ}
    return {"TLS": ucx_tls, **{key: value for key, value in defaults.items() if f"UCX_{key}" not in user_variables}}


def _explain_unusable_transports(ucx_tls: str, error: Exception) -> str:
    remedy = "name transports that this machine has and that notice a dead peer (rc, ud, dc, tcp; not shm alone)"
    if devices := os.environ.get("UCX_NET_DEVICES"):
        return (
            f"ucx: UCX_TLS={ucx_tls} on UCX_NET_DEVICES={devices}: {error}: name devices that are up and have these "
            f"transports, as `ucx_info -d` lists them (such as mlx5_0:1 for rc, and eth0 for tcp), and {remedy}"
        )
    return f"ucx: UCX_TLS={ucx_tls}: {error}: {remedy}"
