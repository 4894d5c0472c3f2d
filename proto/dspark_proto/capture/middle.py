"""A proxy that passes frames between verifiers and a drafter, records them, and injects faults by rule.

`dspark conformance capture` runs it, and `faults` defines the rules. Each verifier gets its own connection to the
drafter, so that the drafter can tell them apart. It is not thread-safe.

- Without rules, every frame is delivered unchanged and in order.
- A delay holds up the later frames too. Only the action ``reorder`` changes their order.
- Only the first rule that selects a frame is applied to it.
- Every injected fault is counted, logged, and noted in the capture file.
- Queues and the number of connections are bounded.
"""

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from ..transports.base import ClientTransport, ServerTransport
from .checks import examine
from .faults import FrameDelivery, Rule, apply, describe_frame
from .records import Direction, TransportKind
from .writer import CaptureWriter

QUEUE_FRAMES_MAX: Final = 1024
CONNECTIONS_MAX: Final = 256
UNDELIVERABLE_AFTER_NS: Final = 2_000_000_000
HELD_BACK_NS: Final = 50_000_000
"""A frame that was held back for reordering is released after this time, even if nothing has overtaken it."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One injected fault. ``rule`` is its action, ``subject`` describes the frame, and ``what`` the damage."""

    number: int
    direction: Direction
    connection: int
    rule: str
    subject: str
    what: str

    def __str__(self) -> str:
        way = self.direction.name.lower()
        return f"fault {self.number}: {self.rule} {way} connection {self.connection}: {self.subject}: {self.what}"


@dataclass(slots=True)
class _QueuedFrame:
    """A frame to deliver at ``due_ns``. If it is held back, ``behind`` more frames may overtake it first."""

    frame: bytes
    due_ns: int
    behind: int = 0


@dataclass(slots=True)
class _Backlog:
    """One direction of a connection: the ``queue`` of frames to deliver, and the frames ``held_back`` to reorder."""

    queue: deque[_QueuedFrame] = field(default_factory=deque)
    held_back: list[_QueuedFrame] = field(default_factory=list)


@dataclass(slots=True)
class _Connection:
    """A verifier, which is ``peer`` to the listening side, and its own ``client`` connection to the drafter."""

    number: int
    peer: bytes
    client: ClientTransport
    backlogs: dict[Direction, _Backlog] = field(default_factory=lambda: {way: _Backlog() for way in Direction})


class FaultProxy:
    """The proxy. It listens on ``server``, and calls ``connect`` to reach the drafter for every new verifier.

    ``log`` gets each :class:`Fault` as it happens. ``writer`` records the frames, labelled with ``transport``. ``seed``
    makes the rules' random choices repeatable, and ``clock`` returns nanoseconds. ``faults`` counts the injected
    faults, and ``passed`` and ``undeliverable`` count frames.
    """

    def __init__(
        self,
        server: ServerTransport,
        connect: Callable[[], ClientTransport],
        rules: Sequence[Rule] = (),
        seed: int = 0,
        writer: CaptureWriter | None = None,
        transport: TransportKind = TransportKind.ZMQ,
        log: Callable[[Fault], None] = lambda fault: None,
        clock: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self._server = server
        self._connect = connect
        self._rules = tuple(rules)
        self._random = Random(seed)
        self._writer = writer
        self._transport = transport
        self._log = log
        self._clock = clock
        self._connections: dict[bytes, _Connection] = {}
        self.faults = self.passed = self.undeliverable = 0

    @property
    def endpoint(self) -> str:
        """The address to which verifiers connect."""
        return self._server.endpoint

    def turn(self, timeout_ms: int = 1) -> None:
        """Poll both sides once, waiting up to ``timeout_ms`` for a verifier's frame, and deliver what is due."""
        for arrived in self._server.poll(timeout_ms):
            connection = self._get_or_connect(arrived.peer)
            if connection is None:
                self.undeliverable += 1
            else:
                self._enqueue(connection, Direction.UP, bytes(arrived.frame))
        for connection in self._connections.values():
            for frame in connection.client.poll(0):
                self._enqueue(connection, Direction.DOWN, bytes(frame))
            for direction in Direction:
                self._deliver(connection, direction)

    def close(self) -> None:
        """Close every connection and the listening side."""
        for connection in self._connections.values():
            connection.client.close()
        self._connections.clear()
        self._server.close()

    def _get_or_connect(self, peer: bytes) -> _Connection | None:
        connection = self._connections.get(peer)
        if connection is None and len(self._connections) < CONNECTIONS_MAX:
            connection = _Connection(len(self._connections), peer, self._connect())
            self._connections[peer] = connection
        return connection

    def _enqueue(self, connection: _Connection, direction: Direction, frame: bytes) -> None:
        delivery = self._apply_rules(connection, direction, frame)
        backlog = connection.backlogs[direction]
        due_ns = self._clock() + delivery.delay_ns
        for outgoing_frame in delivery.frames:
            if len(backlog.queue) + len(backlog.held_back) >= QUEUE_FRAMES_MAX:
                self.undeliverable += 1
            elif delivery.behind:
                backlog.held_back.append(_QueuedFrame(outgoing_frame, due_ns + HELD_BACK_NS, delivery.behind))
            else:
                backlog.queue.append(_QueuedFrame(outgoing_frame, due_ns))

    def _apply_rules(self, connection: _Connection, direction: Direction, frame: bytes) -> FrameDelivery:
        examination = examine(frame)
        for rule in self._rules:
            if not rule.selects(examination, direction, connection.number, self._random):
                continue
            delivery = apply(rule, frame, examination, self._random)
            if delivery is not None:
                self.faults += 1
                action = rule.action.value
                self._report(
                    Fault(self.faults, direction, connection.number, action, describe_frame(examination), delivery.what)
                )
                return delivery
        return FrameDelivery((frame,))

    def _report(self, fault: Fault) -> None:
        self._log(fault)
        if self._writer is not None:
            self._writer.note(fault.direction, self._transport, fault.connection, str(fault))

    def _deliver(self, connection: _Connection, direction: Direction) -> None:
        """Send the frames that are due, in order. A failed send is retried for `UNDELIVERABLE_AFTER_NS`."""
        backlog = connection.backlogs[direction]
        now_ns = self._clock()
        self._release_held_back(backlog, overtaking_count=0, now_ns=now_ns)
        while backlog.queue and backlog.queue[0].due_ns <= now_ns:
            queued = backlog.queue[0]
            if not self._send(connection, direction, queued.frame):
                if now_ns - queued.due_ns < UNDELIVERABLE_AFTER_NS:
                    return
                self.undeliverable += 1
            backlog.queue.popleft()
            self._release_held_back(backlog, overtaking_count=1, now_ns=now_ns)

    @staticmethod
    def _release_held_back(backlog: _Backlog, overtaking_count: int, now_ns: int) -> None:
        """Release the held-back frames that have been overtaken often enough, or have waited long enough."""
        for queued in reversed(list(backlog.held_back)):
            queued.behind -= overtaking_count
            if queued.behind <= 0 or queued.due_ns <= now_ns:
                backlog.held_back.remove(queued)
                backlog.queue.appendleft(_QueuedFrame(queued.frame, now_ns))

    def _send(self, connection: _Connection, direction: Direction, frame: bytes) -> bool:
        if direction is Direction.UP:
            was_sent = connection.client.send([frame])
        else:
            was_sent = self._server.send(connection.peer, [frame])
        if was_sent:
            self.passed += 1
            if self._writer is not None:
                self._writer.frame(direction, self._transport, connection.number, frame)
        return was_sent
