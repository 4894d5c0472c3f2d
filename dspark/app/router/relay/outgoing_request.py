"""A client's request as the relay sends it back to the router, for the first time or again."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from starlette.types import Scope

from dspark.app.forwarding.exchange import HOP_HEADERS, Exchange, open_exchange
from dspark.app.router.relay.held_stream import Budget, HeldStream
from dspark.app.router.relay.stream_metrics import StreamMetrics
from dspark_spark.requests import load_protocol, relay_protocol

LOST_STATUSES = (502, 504)
"""The router's answers if a replica has taken the request, and has given no answer."""
KEEPALIVE_COMMENT = b": waiting for a replica\n\n"
"""Keeps proxies from closing a stream. Only a replica can number an event, so the relay sends none."""

_REQUEST_ID_HEADER = b"x-request-id"
_ENDPOINT_HEADERS = (load_protocol.CALLER_HEADER, load_protocol.OPEN_HEADER)
"""The router's endpoint sets these, after it has removed the client's."""


@dataclass(frozen=True, slots=True)
class Relay:
    """What all requests of one relay share."""

    address: int | str
    """The router's private frontend."""
    resend_address: int | str
    """The same, with a delay in which a dying replica may close its port."""
    secret: bytes = field(repr=False)
    budget: Budget = field(default_factory=Budget)
    metrics: StreamMetrics = field(default_factory=StreamMetrics)
    max_silence_s: float = 14.0
    """The time without an entry after which a replica counts as lost. The router has marked it down by then."""
    move_timeout_s: float = 20.0
    """The time for which a stream may be refused by busy replicas, or may wait for the rest of its body."""
    queue_timeout_s: float = 3600.0
    """The time for which a moved stream may wait in the router's queue."""
    retry_interval_s: float = 0.1
    keepalive_s: float = 15.0
    """The interval of the comments that a client gets while its stream has no replica."""
    head_delay_s: float = 1.0
    """The wait after which a new stream gets its headers from the relay. Until then, a refusal keeps its status."""


class OutgoingRequest:
    """The head of a request, whose body and journal are in `held`. The client's headers keep their order and number."""

    def __init__(self, relay: Relay, scope: Scope, held: HeldStream) -> None:
        self.relay = relay
        self.held = held
        self.first_cap_tokens: int | None = None
        """The limit that the first replica has granted, if that was less than the client asked for."""
        self._scope = scope
        self._client_headers = [
            (name, value)
            for name, value in scope["headers"]
            if name not in HOP_HEADERS
            and (name in _ENDPOINT_HEADERS or not name.startswith(relay_protocol.HEADER_PREFIX))
        ]
        self._own_headers = {relay_protocol.SECRET_HEADER: relay.secret, relay_protocol.NOTICES_HEADER: b"1"}
        if relay.budget.has_room:  # a replica names the headers only to a relay that can send the body again
            self._own_headers[load_protocol.HEAD_HEADER] = load_protocol.HEAD_WANTED

    @property
    def name(self) -> str:
        return f"the stream {self._own_headers.get(_REQUEST_ID_HEADER, b'-').decode('latin-1')}"

    @property
    def is_chunked(self) -> bool:
        return all(name != b"content-length" for name, _ in self._client_headers)

    def note_head(self, answer: Exchange) -> None:
        """Record that a replica has named the headers that the client gets."""
        self._own_headers[load_protocol.HEAD_HEADER] = load_protocol.HEAD_KNOWN
        if request_id := answer.headers.get(_REQUEST_ID_HEADER):  # so that all replicas' logs have it
            self._own_headers[_REQUEST_ID_HEADER] = request_id

    def note_first_answer(self, answer: Exchange) -> None:
        """Keep what later replicas must know of the answer of the first replica that runs the request."""
        self.note_head(answer)
        self.first_cap_tokens = read_number(answer, relay_protocol.CAPPED_HEADER)
        if self.first_cap_tokens is not None:
            self._own_headers[relay_protocol.FIRST_CAP_HEADER] = b"%d" % self.first_cap_tokens

    def record_queue_time(self, answer: Exchange) -> None:
        """Count the wait in the router's queue that an answer reports."""
        if (queued_ms := read_number(answer, relay_protocol.QUEUED_MS_HEADER)) is not None:
            self.relay.metrics.queue_time.observe(queued_ms / 1000)

    async def open(self, headers: Mapping[bytes, bytes]) -> Exchange:
        """Send the head with these further headers, and leave the body to the caller. Raises OSError."""
        framing = {b"transfer-encoding": b"chunked"} if self.is_chunked else {}
        return await self._open(self.relay.address, {**framing, **headers})

    async def resend(self, headers: Mapping[bytes, bytes], *, is_delayed: bool = True) -> Exchange:
        """Send the whole request again, with as much of a journal as there is. Raises OSError.

        Without `is_delayed`, the router gives a dying replica no time to close its port.
        """
        journal = bytes(self.held.journal)
        pieces = [*self.held.body, journal]
        framing = {b"content-length": b"%d" % sum(map(len, pieces))}
        if journal:
            framing[relay_protocol.JOURNAL_BYTES_HEADER] = b"%d" % len(journal)
        address = self.relay.resend_address if is_delayed else self.relay.address
        exchange = await self._open(address, {**framing, **headers})
        try:
            for piece in pieces:
                await exchange.write(piece)
        except BaseException:
            exchange.close()
            raise
        return exchange

    async def _open(self, address: int | str, extra_headers: dict[bytes, bytes]) -> Exchange:
        scope = self._scope
        target = scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b"")
        own_headers = self._own_headers | extra_headers
        kept_headers = [(name, value) for name, value in self._client_headers if name not in own_headers]
        return await open_exchange(address, scope["method"], target, [*kept_headers, *own_headers.items()])


def read_number(answer: Exchange, header: bytes) -> int | None:
    """Return the value of a header, or None unless it is a whole number."""
    value = answer.headers.get(header, b"")
    return int(value) if value.isdigit() else None
