"""The messages with which a server and a paired machine agree to split the model, and the channel that carries them.

Host and guests form a *group*, in which the target is split into tensor-parallel ranks or pipeline stages. Each such
split is a *layout*. A *task* is the list of model files that a guest has to download for a layout.

    host                           guest
    Release (dspark version) <->   Release
    Invite                    ->
                             <-    Offer
      (the guest connects to the invited port, and they measure the link)
    Assign                    ->
                             <-    Progress ..., Fetched or Refused
    Start                     ->
      (the guest's new process opens two connections: one for work, and one for heartbeats)
                             <-    Leaving
      (the host takes over the KV caches of the guest's layers)
    Stop                      ->

The part from `Assign` to `Start` is repeated for each new layout, and the guest's old process may compute meanwhile.
An `Assign` also cancels a download that is under way. Either end may send `Stop` at any time.
Both ends must run the same release, so only `Release` and `Stop` have to keep their format between releases.
"""

import selectors
import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from dspark import __version__
from dspark.errors import UserError
from dspark.models.engines import arithmetic
from dspark.models.engines.engine import KvCacheDtypeName, QuantizationName
from dspark.parallel import paired
from dspark.parallel.connection import DECODE_ERRORS
from dspark.parallel.group import RankGroup
from dspark.startup.settings import RankSamplingMode
from dspark_proto.join.fields import sanitize_text

SHARE_PARTS = 16
"""A rank's shard is counted in *parts* of 1/16 of the model. Coarse parts give similar machines equal shards."""
MAX_GUESTS = 7
ANSWER_TIMEOUT_S = 120.0
GUEST_STOPPED = "`dspark join` was stopped"
GUEST_LEAVES = "its `dspark join` was stopped, or moves to a better route"
"""Two reasons for a `Stop`: `GUEST_STOPPED` is the guest's, and `GUEST_LEAVES` the host's after `Leaving`."""
_UNLIMITED_BYTES = 1 << 62
_MAX_MESSAGE_BYTES = 2 << 20
_LENGTH_PREFIX = struct.Struct("<I")

Count = Annotated[int, Meta(ge=0)]
Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._-]{1,63}\Z")]
Seconds = Annotated[float, Meta(gt=0, le=1e6)]
Rate = Annotated[float, Meta(ge=1, le=1e18)]
Layer = Annotated[int, Meta(ge=0, le=1 << 16)]


class StoppedError(UserError):
    """The other machine has ended the negotiation, or cannot be reached. The text says why."""


class ComputeMessage(msgspec.Struct, tag=True, frozen=True):
    """The base of all messages."""


class Release(ComputeMessage, frozen=True):
    """The first message of both ends, with which they check that they run the same version of dspark."""

    name: str  # the sender's version, as "VERSION (arithmetic VERSIONS)"


class Invite(ComputeMessage, frozen=True):
    """The host's certificate, and the port to which the guest must connect."""

    certificate: str
    port: Annotated[int, Meta(ge=1, le=65535)]


class Offer(ComputeMessage, frozen=True):
    """The guest's certificate, and the memory, speed and disk space that it offers."""

    certificate: str
    free_bytes: Count
    """The memory that the guest offers."""
    weights_per_s: Rate  # decode speed, which is bound by memory bandwidth: model parameters read per second
    products_per_s: Rate  # prefill speed, which is bound by compute: multiply-adds (parameters x tokens) per second
    cache_bytes: Count = _UNLIMITED_BYTES
    """The limit of the guest's download cache on disk (--cache-gib), in bytes."""
    free_disk_bytes: Count = _UNLIMITED_BYTES
    """The guest's free disk space, including the space of earlier downloads that it can evict."""
    has_sparse_files: bool = True
    """Whether its file system has sparse files. Otherwise any part of a model takes as much disk space as the whole."""
    is_memory_capped: bool = False
    """Whether --memory-gib limits `free_bytes`, although more memory is free."""

    @property
    def disk_bytes(self) -> int:
        """The size of the largest task that the guest can store."""
        return min(self.cache_bytes, self.free_disk_bytes)


class GroupSettings(msgspec.Struct, tag=True, frozen=True, kw_only=True):
    """The settings that all machines of a group must share."""

    epoch: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    """The id of this group, which tells it apart from earlier groups of the same machines."""
    hosts: Annotated[tuple[Name, ...], Meta(min_length=2, max_length=MAX_GUESTS + 1)]
    """The hostnames of all machines, indexed by rank: first the server, then its guests."""
    dtype: Literal["packed", "packed16", "fp32"]
    quantization: QuantizationName
    kv_cache_dtype: KvCacheDtypeName
    load_deadline_s: Seconds
    step_deadline_s: Seconds


class RankSettings(GroupSettings, frozen=True, kw_only=True):
    """The settings of two tensor-parallel ranks."""

    guest_parts: Annotated[int, Meta(gt=0, lt=SHARE_PARTS)]
    """The guest's share of the model, out of `SHARE_PARTS`."""
    sampler: RankSamplingMode

    def __post_init__(self) -> None:
        if len(self.hosts) != 2:
            raise ValueError("tensor parallelism between paired machines needs exactly two machines")

    def create_group(self, rank: int, work: socket.socket, heartbeats: socket.socket) -> RankGroup:
        """Return the `RankGroup` for the process of `rank`. The group then owns both connections."""
        return paired.form_ranks(
            rank,
            work,
            heartbeats,
            hosts=list(self.hosts),
            epoch=self.epoch,
            weights=(SHARE_PARTS - self.guest_parts, self.guest_parts),
            load_deadline_s=self.load_deadline_s,
            step_deadline_s=self.step_deadline_s,
        )


class StageSettings(GroupSettings, frozen=True, kw_only=True):
    """The settings of the pipeline stage `rank`, which has the layers [first_layer, end_layer)."""

    rank: Annotated[int, Meta(ge=1)]
    first_layer: Layer
    end_layer: Layer
    image_span_tokens: Annotated[int, Meta(ge=0, le=1 << 20)]  # the longest run of image tokens in one pass, or 0

    def __post_init__(self) -> None:
        if self.rank >= len(self.hosts) or not self.layers:
            raise ValueError("the pipeline stage has no layers, or its rank is beyond the list of machines")

    @property
    def layers(self) -> range:
        return range(self.first_layer, self.end_layer)

    def create_group(self, rank: int, sockets: Sequence[tuple[socket.socket, socket.socket]]) -> RankGroup:
        """Return the `RankGroup` for the process of `rank`. The group then owns the (work, heartbeat) socket pairs."""
        return paired.form_stages(
            rank,
            sockets,
            hosts=self.hosts,
            epoch=self.epoch,
            load_deadline_s=self.load_deadline_s,
            step_deadline_s=self.step_deadline_s,
        )


class Assign(ComputeMessage, frozen=True):
    """The request to download. `task` is an encoded TASK of the join protocol, which lists the target's files."""

    task: bytes


class Progress(ComputeMessage, frozen=True):
    """The guest's report of how far its download is."""

    done_bytes: Count


class Fetched(ComputeMessage, frozen=True):
    """The guest has all files of the task with this number."""

    task_number: Count


class Refused(ComputeMessage, frozen=True):
    """The guest cannot download the task with this number, and says why. Its running process is not affected."""

    task_number: Count
    reason: str


class Start(ComputeMessage, frozen=True):
    """The request to start a process on the files that were fetched last."""

    settings: RankSettings | StageSettings


class Leaving(ComputeMessage, frozen=True):
    """The guest will end its link. Its process computes until the host sends `Stop`, or for `within_s` at most."""

    within_s: Seconds


class Stop(ComputeMessage, frozen=True):
    """The last message of either end, which says why it ends the negotiation."""

    reason: str


_DECODER = msgspec.msgpack.Decoder(
    Release | Invite | Offer | Assign | Progress | Fetched | Refused | Start | Leaving | Stop
)
_LINK_ENDED = "the link between the machines has ended"


class ControlChannel:
    """One end of the socket that carries these messages. A failure or the peer's `Stop` raises StoppedError."""

    def __init__(self, stream: socket.socket) -> None:
        self.has_reader = False
        """Whether a separate thread does all receiving, in which case `send` must not read from the socket."""
        self._stream = stream
        self._stop_reason: str | None = None
        stream.settimeout(ANSWER_TIMEOUT_S)

    def compare_releases(self) -> None:
        """Exchange `Release` messages, and refuse a peer with another release, whose numerical results might differ."""
        local_release = f"{__version__} (arithmetic {arithmetic.ALL_VERSIONS})"
        self.send(Release(local_release))
        remote_release = self.receive(Release).name
        remote_version = sanitize_text(remote_release.partition(" ")[0])
        if remote_version != __version__:
            raise StoppedError(f"the machines run dspark {__version__} and {remote_version}: install the same on both")
        if remote_release != local_release:
            raise StoppedError(f"the machines run different commits of dspark {__version__}: install the same on both")

    def send(self, message: ComputeMessage) -> None:
        try:
            self._stream.sendall(_encode_with_length(message))
        except OSError:
            if not self.has_reader:
                self.check()  # the peer may have said why before it left
            raise StoppedError(self._stop_reason or _LINK_ENDED) from None

    def notify(self, message: ComputeMessage) -> None:
        """Send a short message from any thread, ignoring errors. The receiving thread notices an ended stream."""
        with suppress(OSError):
            self._stream.sendall(_encode_with_length(message))

    def receive[Expected: ComputeMessage](self, *kinds: type[Expected]) -> Expected:
        """Return the next message, which must have a type in `kinds`."""
        (length,) = _LENGTH_PREFIX.unpack(self._read(_LENGTH_PREFIX.size))
        if length > _MAX_MESSAGE_BYTES:
            raise StoppedError(f"the other machine sent a message of {length} bytes")
        try:
            message = _DECODER.decode(self._read(length))
        except DECODE_ERRORS as error:
            raise StoppedError(sanitize_text(f"the other machine sent a bad message: {error}")) from None
        if isinstance(message, Stop):
            reason = sanitize_text(message.reason).strip()
            raise StoppedError(reason or "the other machine has stopped without a reason")
        if not isinstance(message, kinds):
            raise StoppedError(f"the other machine sent an unexpected {type(message).__name__}")
        return message

    def wait(self, timeout_s: float | None) -> bool:
        """Wait until a message arrives or the stream ends, and return whether that has happened."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._stream, selectors.EVENT_READ)
            return bool(selector.select(timeout_s))

    def check(self, timeout_s: float | None = 0) -> None:
        """Raise StoppedError if the peer stops within `timeout_s`. Call this only while no message is expected."""
        if self.wait(timeout_s):
            self.receive()

    def stop(self, reason: str) -> None:
        """Tell the peer why this end stops. A thread that is blocked on the channel gets StoppedError with `reason`."""
        self._stop_reason = self._stop_reason or reason
        self.notify(Stop(reason))
        with suppress(OSError):
            self._stream.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._stream.close()

    def _read(self, size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            try:
                chunk = self._stream.recv(size - len(data))
            except TimeoutError:
                raise StoppedError(f"the other machine did not answer within {ANSWER_TIMEOUT_S:g} s") from None
            except OSError:
                chunk = b""
            if not chunk:
                raise StoppedError(self._stop_reason or _LINK_ENDED)
            data += chunk
        return data


def _encode_with_length(message: ComputeMessage) -> bytes:
    body = msgspec.msgpack.encode(message)
    return _LENGTH_PREFIX.pack(len(body)) + body
