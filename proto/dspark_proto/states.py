"""The state machines of a verifier's connection, a drafter's connection, and a slot, which holds one request.

Each table maps state -> action -> next state. An action without an entry is a protocol error. It raises
LocalProtocolError for the local caller, and a received message is counted and dropped. SPEC.md 3 shows the same tables,
and says what each action stands for.
"""

from collections.abc import Mapping
from enum import Enum
from typing import Final

from .registry import MessageType


class State(Enum):
    """The base of the states. They hash by identity, because an enumeration's own hash is slow Python code."""

    __hash__ = object.__hash__


class VerifierState(State):
    """The state of a verifier's connection. DRAINING means that the drafter has announced its exit."""

    IDLE = "idle"
    HELLO_SENT = "hello_sent"
    PROOF_SENT = "proof_sent"
    ACTIVE = "active"
    DRAINING = "draining"
    LOST = "lost"


class DrafterState(State):
    """The state of a drafter's connection."""

    AWAITING_HELLO = "awaiting_hello"
    HELLO_RECEIVED = "hello_received"
    CHALLENGED = "challenged"
    ACTIVE = "active"
    DRAINING = "draining"
    LOST = "lost"


class SlotState(State):
    """The state of a slot. READY is open and idle, AWAITING has a round in flight, and DORMANT needs a RESET."""

    FREE = "free"
    READY = "ready"
    AWAITING = "awaiting"
    DORMANT = "dormant"


type Table[S: State] = Mapping[S, Mapping[str, S]]

_V = VerifierState
VERIFIER_CONNECTION: Final[Table[VerifierState]] = {
    _V.IDLE: {"hello": _V.HELLO_SENT},
    _V.HELLO_SENT: {
        "hello": _V.HELLO_SENT,
        "challenge": _V.PROOF_SENT,
        "accept": _V.ACTIVE,
        "reject": _V.IDLE,
        "lose": _V.LOST,
    },
    _V.PROOF_SENT: {"hello": _V.HELLO_SENT, "accept": _V.ACTIVE, "reject": _V.IDLE, "lose": _V.LOST},
    _V.ACTIVE: {"hello": _V.HELLO_SENT, "drain": _V.DRAINING, "lose": _V.LOST},
    _V.DRAINING: {"hello": _V.HELLO_SENT, "drain": _V.DRAINING, "lose": _V.LOST},
    _V.LOST: {"hello": _V.HELLO_SENT, "lose": _V.LOST},
}

_D = DrafterState
DRAFTER_CONNECTION: Final[Table[DrafterState]] = {
    _D.AWAITING_HELLO: {"hello": _D.HELLO_RECEIVED},
    _D.HELLO_RECEIVED: {
        "hello": _D.HELLO_RECEIVED,
        "challenge": _D.CHALLENGED,
        "accept": _D.ACTIVE,
        "reject": _D.AWAITING_HELLO,
    },
    _D.CHALLENGED: {"hello": _D.HELLO_RECEIVED},
    _D.ACTIVE: {"hello": _D.HELLO_RECEIVED, "drain": _D.DRAINING, "lose": _D.LOST},
    _D.DRAINING: {"hello": _D.HELLO_RECEIVED, "drain": _D.DRAINING, "lose": _D.LOST},
    _D.LOST: {"hello": _D.HELLO_RECEIVED},
}

_S = SlotState
SLOT: Final[Table[SlotState]] = {
    _S.FREE: {"open": _S.READY},
    _S.READY: {
        "context": _S.READY,
        "step": _S.AWAITING,
        "commit": _S.READY,
        "reset": _S.READY,
        "cancel": _S.DORMANT,
        "fail": _S.DORMANT,
        "close": _S.FREE,
    },
    _S.AWAITING: {
        "step": _S.AWAITING,
        "reply": _S.READY,
        "discard": _S.READY,
        "reset": _S.READY,
        "cancel": _S.DORMANT,
        "fail": _S.DORMANT,
        "close": _S.FREE,
    },
    _S.DORMANT: {"reset": _S.READY, "cancel": _S.DORMANT, "close": _S.FREE},
}
"""The transitions of a slot, which both sides track.

"step" in AWAITING is an identical retry. "discard" and "fail" end a round whose reply was refused. After "discard" the
slot stays usable, and after "fail" it needs a RESET or CLOSE.
"""

_T = MessageType
VERIFIER_RECEIVES: Final[Mapping[MessageType, frozenset[VerifierState]]] = {
    _T.ACCEPT: frozenset({_V.HELLO_SENT, _V.PROOF_SENT}),
    _T.REJECT: frozenset({_V.HELLO_SENT, _V.PROOF_SENT}),
    _T.CHALLENGE: frozenset({_V.HELLO_SENT}),
    _T.ROW: frozenset({_V.ACTIVE, _V.DRAINING}),
    _T.COMPLETION: frozenset({_V.ACTIVE, _V.DRAINING}),
    _T.PING: frozenset({_V.ACTIVE, _V.DRAINING}),
    _T.PONG: frozenset({_V.ACTIVE, _V.DRAINING}),
    _T.DRAIN: frozenset({_V.ACTIVE, _V.DRAINING}),
    _T.ERROR: frozenset({_V.HELLO_SENT, _V.PROOF_SENT, _V.ACTIVE, _V.DRAINING}),
    _T.STATS: frozenset({_V.ACTIVE, _V.DRAINING}),
}
"""The states in which a verifier takes each type of message."""

_OPEN_STATES: Final = frozenset({_D.ACTIVE, _D.DRAINING})
DRAFTER_RECEIVES: Final[Mapping[MessageType, frozenset[DrafterState]]] = {
    _T.HELLO: frozenset(_D),
    **dict.fromkeys(
        (
            _T.OPEN,
            _T.CONTEXT,
            _T.STEP,
            _T.COMMIT,
            _T.RESET,
            _T.CANCEL,
            _T.CLOSE,
            _T.PING,
            _T.PONG,
            _T.ERROR,
            _T.STATS,
        ),
        _OPEN_STATES,
    ),
}
"""The states in which a drafter takes each type of message."""
