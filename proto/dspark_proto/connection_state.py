"""The state that the parts of one verifier's or drafter's connection share (SPEC.md 3 and 12).

The *terms* are the limits that the handshake has negotiated. The life-cycle state moves only along its table in
``states``. Every dropped frame is counted under its error code.
"""

from .errors import LocalProtocolError, RemoteProtocolError
from .frame import decode_control, descriptors_of, encode_frame
from .messages import Message
from .negotiation import HelloParameters, Negotiated
from .prefix import NO_KEY, Key, Prefix
from .registry import ErrorCode, SupportPolicy
from .rows import ReplyLayout
from .states import State, Table


class ConnectionState[S: State]:
    """One side's view of a connection. ``table`` has the transitions of ``state``, and ACCEPT sets ``negotiated``."""

    def __init__(self, parameters: HelloParameters, table: Table[S], state: S) -> None:
        self.parameters = parameters
        self.state = state
        self.negotiated: Negotiated | None = None
        self.counters: dict[str, int] = {code.counter: 0 for code in ErrorCode}
        self.outbox: list[memoryview] = []
        self._table = table
        self._layouts: dict[tuple[int, int], ReplyLayout] = {}
        self._layout_cache_terms: Negotiated | None = None

    def move(self, action: str) -> None:
        """Make the transition ``action``. Raises :class:`LocalProtocolError` if the current state does not allow it."""
        next_state = self._table[self.state].get(action)
        if next_state is None:
            raise LocalProtocolError(ErrorCode.UNEXPECTED_MESSAGE, action, f"the connection is {self.state.value}")
        self.state = next_state

    def count(self, code: ErrorCode) -> None:
        """Count a frame, round or slot that was dropped or refused."""
        self.counters[code.counter] += 1

    def queue(self, message: Message, key: Key = NO_KEY) -> None:
        """Queue a frame that the connection sends on its own, such as a PONG or an ERROR."""
        self.outbox.append(encode_frame(message, key))

    def terms(self) -> Negotiated:
        """Return the negotiated terms. Raises :class:`LocalProtocolError` before the handshake has ended."""
        if self.negotiated is None:
            raise LocalProtocolError(ErrorCode.HELLO_REQUIRED, "connection", "complete HELLO first")
        return self.negotiated

    def check_epoch(self, epoch: int) -> None:
        """Raise :class:`RemoteProtocolError` unless a message comes from the process that did the handshake."""
        if self.negotiated is None or epoch != self.negotiated.peer_epoch:
            raise RemoteProtocolError(ErrorCode.WRONG_EPOCH, "epoch")

    def layout(self, depth: int, support: SupportPolicy) -> ReplyLayout:
        """Return the byte layout of a reply. It is cached, because building it costs as much as decoding a frame."""
        terms = self.terms()
        if self._layout_cache_terms is not terms:
            self._layouts = {}
            self._layout_cache_terms = terms
        layout = self._layouts.get((depth, support))
        if layout is None:
            layout = self._layouts[depth, support] = terms.layout(depth, support)
        return layout

    def decode(self, prefix: Prefix, view: memoryview, absent_bytes: int = 0) -> Message:
        """Decode a frame's message, and require that its bodies use the negotiated kind of checksum.

        ``view`` lacks the frame's last ``absent_bytes`` if the transport has received those into another buffer.
        """
        message = decode_control(prefix, view, absent_bytes)
        terms = self.negotiated
        for descriptor in descriptors_of(message) if prefix.body_count else ():
            if terms is None or descriptor.checksum_kind is not terms.checksum:
                raise RemoteProtocolError(ErrorCode.BAD_DESCRIPTOR, f"{message.NAME}.bodies.checksum_kind")
        return message
