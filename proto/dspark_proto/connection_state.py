"""What the parts of one connection have in common: its state, its terms, its counters and its outbox.

Invariants: the state moves only along its table in ``states``; every drop is counted under its error code's name.
Spec: SPEC.md, sections "Life cycle" and "Errors".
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
    """One side's view of a connection. ``table`` has the moves of ``state``; ``negotiated`` is set at ACCEPT."""

    def __init__(self, parameters: HelloParameters, table: Table[S], state: S) -> None:
        self.parameters = parameters
        self.state = state
        self.negotiated: Negotiated | None = None
        self.counters: dict[str, int] = {code.counter: 0 for code in ErrorCode}
        self.outbox: list[memoryview] = []
        self._table = table
        self._layouts: dict[tuple[int, int], ReplyLayout] = {}
        self._layouts_of: Negotiated | None = None

    def move(self, action: str) -> None:
        """Apply ``action``; a missing table entry is the protocol error."""
        following = self._table[self.state].get(action)
        if following is None:
            raise LocalProtocolError(ErrorCode.UNEXPECTED_MESSAGE, action, f"the connection is {self.state.value}")
        self.state = following

    def count(self, code: ErrorCode) -> None:
        """Count a frame, round or slot that was dropped or refused."""
        self.counters[code.counter] += 1

    def queue(self, message: Message, key: Key = NO_KEY) -> None:
        """Put a frame that the caller did not ask for into the outbox."""
        self.outbox.append(encode_frame(message, key))

    def terms(self) -> Negotiated:
        """What was negotiated. Raises :class:`LocalProtocolError` HELLO_REQUIRED before that."""
        if self.negotiated is None:
            raise LocalProtocolError(ErrorCode.HELLO_REQUIRED, "connection", "complete HELLO first")
        return self.negotiated

    def check_epoch(self, epoch: int) -> None:
        """Raise :class:`RemoteProtocolError` unless a message comes from the process that did the handshake."""
        if self.negotiated is None or epoch != self.negotiated.peer_epoch:
            raise RemoteProtocolError(ErrorCode.WRONG_EPOCH, "epoch")

    def layout(self, depth: int, support: SupportPolicy) -> ReplyLayout:
        """Layout of a reply under the terms, computed once: making one costs as much as decoding a frame."""
        terms = self.terms()
        if self._layouts_of is not terms:
            self._layouts = {}
            self._layouts_of = terms
        layout = self._layouts.get((depth, support))
        if layout is None:
            layout = self._layouts[depth, support] = terms.layout(depth, support)
        return layout

    def decode(self, prefix: Prefix, view: memoryview, absent_bytes: int = 0) -> Message:
        """The control message; body checksums must be the negotiated kind. ``view`` may lack its last bytes."""
        message = decode_control(prefix, view, absent_bytes)
        terms = self.negotiated
        for body in descriptors_of(message) if prefix.body_count else ():
            if terms is None or body.checksum_kind is not terms.checksum:
                raise RemoteProtocolError(ErrorCode.BAD_DESCRIPTOR, f"{message.NAME}.bodies.checksum_kind")
        return message
