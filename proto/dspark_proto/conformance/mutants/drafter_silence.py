"""Drafters with one planted bug each in their liveness timeout, which the conformance suite must detect.

A drafter frees a verifier's slots after a number of heartbeat intervals of silence. Any frame with a valid header
(prefix) restarts that connection's timer, even if it is stale or cannot be decoded. Garbage does not.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from ...hello import Hello
from ...prefix import read_prefix
from ...registry import MessageType
from ...states import DrafterState
from .. import repairs
from ..facts import drafter_parameters, reference_facts
from ..filters import has_type, try_decode
from ..reference_drafter import ReferenceDrafter
from .mutant import MutantTable


class _WrongTimeoutDrafter(ReferenceDrafter):
    """A drafter with the bug that `kind` names in `MUTANTS`. `heard_ns` is the time of the last sign of life.

    `recent_drafters` holds this mutant's instances for the last few connections, for the bugs that cross connections.
    """

    kind = ""
    recent_drafters: deque[Any]

    def __init__(self) -> None:
        super().__init__(drafter_parameters(reference_facts()))
        self.recent_drafters.append(self)
        self._offered_heartbeat_ms = 0
        self._awaits_first_frame = False

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        """Handle a frame, with this mutant's bug in what counts as a sign of life."""
        connection = self.connection
        heard_ns = connection._liveness.heard_ns
        was_active = connection.state is DrafterState.ACTIVE
        message = getattr(try_decode(frame), "message", None)
        self._awaits_first_frame = isinstance(message, Hello)
        if isinstance(message, Hello):
            self._offered_heartbeat_ms = message.heartbeat_ms
        answers = super().receive(frame, now_ns)
        if self.kind == "lost-told" and connection.state is DrafterState.LOST:
            connection._handshake._told_hello_required = False
        if was_active and not self._restarts_timer(frame, message):
            connection._liveness.heard_ns = heard_ns
        if was_active and self.kind == "junk-lives":
            connection._liveness.heard_ns = now_ns
        if self.kind == "one-clock":
            for drafter in self.recent_drafters:
                drafter.connection._liveness.heard_ns = now_ns
        return answers

    def _restarts_timer(self, frame: bytes, message: object) -> bool:
        match self.kind:
            case "readable-lives":
                return message is not None or not repairs.has_valid_prefix(frame)
            case "keyed-lives":
                return not repairs.has_valid_prefix(frame) or not self._is_stale(frame)
            case "pong-dead":
                return not has_type(frame, MessageType.PONG)
            case "old-clock":
                return not isinstance(message, Hello)
        return True

    def _is_stale(self, frame: bytes) -> bool:
        prefix = read_prefix(memoryview(frame))
        slots = self.connection._slots
        return prefix.slot < len(slots) and prefix.generation < slots[prefix.slot].generation

    def expire(self, now_ns: int) -> list[bytes]:
        """Run the timers, with this mutant's bug in how silence is handled."""
        heard_ns = self.connection._liveness.heard_ns
        terms = self.connection.negotiated
        if self.kind == "first-frame" and self._awaits_first_frame:
            return super().expire(min(now_ns, heard_ns))
        if self.kind == "offered-interval" and terms is not None and self._offered_heartbeat_ms > terms.heartbeat_ms:
            return super().expire(heard_ns + (now_ns - heard_ns) * terms.heartbeat_ms // self._offered_heartbeat_ms)
        was_active = self.connection.state is DrafterState.ACTIVE
        frames = super().expire(now_ns)
        if self.kind == "ends-all" and was_active and self.connection.state is DrafterState.LOST:
            for drafter in self.recent_drafters:
                for slot in drafter.connection._slots:
                    slot.state = type(slot.state).FREE
        return frames


def _make_factory(kind: str) -> Callable[[], ReferenceDrafter]:
    """Return a subclass for one bug, so that each mutant has its own `recent_drafters`."""
    subclass = type("WrongTimeoutDrafter", (_WrongTimeoutDrafter,), {"kind": kind, "recent_drafters": deque(maxlen=4)})
    return partial(subclass)


MUTANTS: MutantTable = tuple(
    (name, bug, _make_factory(name))
    for name, bug in (
        ("junk-lives", "restarts its timer for garbage"),
        ("readable-lives", "restarts its timer only for messages that it can decode"),
        ("keyed-lives", "does not restart its timer for stale frames"),
        ("pong-dead", "does not restart its timer for PONG"),
        ("one-clock", "has one clock for all connections"),
        ("ends-all", "ends every connection's slots when one is silent"),
        ("lost-told", "asks for HELLO again and again after silence"),
        ("offered-interval", "uses the heartbeat interval that was offered, not the negotiated one"),
        ("first-frame", "waits for ever for the first frame after ACCEPT"),
        ("old-clock", "does not start its clock again at HELLO"),
    )
)
