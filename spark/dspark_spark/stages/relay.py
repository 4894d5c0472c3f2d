"""The connections from rank 0 (the *host*) to the other pipeline stages: it sends them requests, and awaits replies.

Stages do not talk to each other, so the host relays each micro-batch. A reply is handled in its link's thread, so a
micro-batch moves on to the next pipeline stage while the host computes.

Invariants:

- Every request has a time limit: the load deadline for measuring and loading, and otherwise at least the group's
  *step deadline*. A stage that exceeds it ends the group, as a dead stage does.
- A stage that sends not even heartbeats for the step deadline, while a reply is due, also ends the group. But while no
  client waits, the heartbeats' longer timeout applies.
- A reply belongs to the oldest unanswered request on its connection, and any other message ends the group. An ended
  group is never used again, so no late reply can reach a later pass.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec import Struct
from msgspec.msgpack import Decoder

from dspark.parallel.connection import OutOfStepError, RankConnection
from dspark.parallel.group import RankGroup
from dspark.parallel.message_link import MessageLink
from dspark.process.health.progress import StallTimer
from dspark_spark.stages import messages

MAX_IN_FLIGHT = 3
"""The most unanswered requests that a pipeline stage has been sent. One is computed, and the others hide the link's
latency. More would fill the host's link with the first stage's inputs, and delay the inputs of later stages."""
_ENVELOPE_BYTES = 1 << 16
"""The size that a reply may have besides its arrays."""
_SLOWEST_LINK_BYTES_PER_S = 1e6
"""The network speed that the time limit of a request assumes."""
_POLL_S = 0.25


class StageCall[Reply: messages.Reply](Struct, frozen=True):
    """A request to one pipeline stage, and what the host expects in return."""

    request: messages.Request
    reply_type: type[Reply]
    limit_s: float
    """The time that the reply may take once the earlier requests are answered."""
    max_array_bytes: int
    """The most bytes that the reply's arrays may have."""
    on_reply: Callable[[Reply, float], None]
    """The callback for the reply and the seconds that it took. It may raise OutOfStepError for an invalid reply."""


@dataclass(slots=True)
class _Stage:
    """The host's view of another pipeline stage."""

    rank: int
    link: MessageLink[messages.Reply] = field(init=False)
    calls: deque[StageCall[Any]] = field(default_factory=deque)
    """The unanswered calls, of which the first `MAX_IN_FLIGHT` have been sent."""
    began_s: float = 0.0
    """The time since which the oldest call has been the oldest."""


class StageRelay:
    """The links to all stages but the host's, indexed from 0 in layer order. Its waits raise GroupBrokenError."""

    def __init__(self, group: RankGroup) -> None:
        self.group = group
        self.on_wait: Callable[[], None] = lambda: None
        """A callback that runs several times a second during a wait, to tell the watchdog that this is no hang."""
        self.is_idle: Callable[[], bool] = lambda: False
        """Whether no client waits for the engine."""
        self._condition = group.system.condition()
        self._stages = [self._connect(connection) for connection in group.connections]
        group.heartbeats.on_end(self._abandon_calls)

    def time_limit_for_bytes(self, size_bytes: int) -> float:
        return self.group.step_deadline_s + size_bytes / _SLOWEST_LINK_BYTES_PER_S

    def tell_all(self, request: messages.Request) -> None:
        """Send all pipeline stages a request that has no reply.

        No call may be unanswered, because this request could overtake a queued call.
        """
        self.group.check()
        for stage in self._stages:
            stage.link.send(request)

    def call(self, index: int, call: StageCall[Any]) -> None:
        """Queue a call to one pipeline stage, without waiting. `StageCall.on_reply` may call this too."""
        stage = self._stages[index]
        with self._condition:
            self.group.check()
            if not stage.calls:
                stage.began_s = self.group.system.now_s()
            stage.calls.append(call)
            stage.link.max_message_bytes = max(stage.link.max_message_bytes, call.max_array_bytes + _ENVELOPE_BYTES)
            if len(stage.calls) <= MAX_IN_FLIGHT:
                stage.link.send(call.request)

    def ask_all[Reply: messages.Reply](
        self, requests: Sequence[messages.Request], reply_type: type[Reply], limit_s: float, max_array_bytes: int = 0
    ) -> Callable[[], list[Reply]]:
        """Send each pipeline stage its request, and return a function that waits for all replies."""
        replies: dict[int, Reply] = {}

        def ask(index: int, request: messages.Request) -> None:
            def keep(reply: Reply, _duration_s: float) -> None:
                replies[index] = reply

            self.call(index, StageCall(request, reply_type, limit_s, max_array_bytes, keep))

        def wait_for_replies() -> list[Reply]:
            self.wait_until(lambda: len(replies) == len(requests))
            return [replies[index] for index in range(len(requests))]

        for index, request in enumerate(requests):
            ask(index, request)
        return wait_for_replies

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        stalls = [StallTimer(self.group.system.now_s()) for _ in self._stages]
        while True:
            self.on_wait()
            with self._condition:
                self.group.check()
                if is_done():
                    return
                self._condition.wait(_POLL_S)
                self._excuse_idle_silence(stalls)
                late_stage = self._find_late_stage(stalls)
                silent_rank = self._find_silent_stage(stalls)
            heartbeats = self.group.heartbeats
            if silent_rank is not None:
                heartbeats.end_for_silence(silent_rank, heartbeats.silence_s)
            elif late_stage is not None:
                rank, limit_s = late_stage
                heartbeats.end(f"{heartbeats.name(rank)} did not answer within {limit_s:.0f} s", rank)

    def _excuse_idle_silence(self, stalls: list[StallTimer]) -> None:
        """Restart the timers of unresponsive stages, if the group tolerates such stages while no client waits."""
        heartbeats = self.group.heartbeats
        if not (heartbeats.idle_silence_s and self.is_idle()):
            return
        for index, stage in enumerate(self._stages):
            if heartbeats.is_silent(stage.rank):
                stalls[index] = StallTimer(self.group.system.now_s())

    def _find_late_stage(self, stalls: Sequence[StallTimer]) -> tuple[int, float] | None:
        """Return the rank of a pipeline stage that has exceeded the limit of its oldest call, and that limit."""
        now_s = self.group.system.now_s()
        for stage, stall in zip(self._stages, stalls, strict=True):
            stall.sample(now_s, stage.began_s if stage.calls else now_s)
            if stage.calls and stall.duration_s > (limit_s := stage.calls[0].limit_s):
                return stage.rank, limit_s
        return None

    def _find_silent_stage(self, stalls: Sequence[StallTimer]) -> int | None:
        """Return the rank of a pipeline stage that owes a reply and is silent, if the heartbeats would let that pass.

        Silence from before the call does not count. After an outage, TCP may hold back the heartbeats for as long
        again, while the connection for work is usable at once.
        """
        heartbeats = self.group.heartbeats
        if not heartbeats.idle_silence_s:
            return None
        for stage, stall in zip(self._stages, stalls, strict=True):
            if stage.calls and min(stall.duration_s, heartbeats.measure_silence_s(stage.rank)) > heartbeats.silence_s:
                return stage.rank
        return None

    def _connect(self, connection: RankConnection) -> _Stage:
        stage = _Stage(connection.peer)
        stage.link = MessageLink(
            self.group, connection, Decoder(messages.Reply), lambda reply: self._receive(stage, reply), _ENVELOPE_BYTES
        )
        return stage

    def _receive(self, stage: _Stage, reply: messages.Reply) -> None:
        with self._condition:
            if not stage.calls or not isinstance(reply, stage.calls[0].reply_type):
                raise OutOfStepError(f"it sent {type(reply).__name__}, which was not due")
            call = stage.calls.popleft()
            now_s = self.group.system.now_s()
            duration_s = now_s - stage.began_s
            stage.began_s = now_s
            if len(stage.calls) >= MAX_IN_FLIGHT:
                stage.link.send(stage.calls[MAX_IN_FLIGHT - 1].request)
            call.on_reply(reply, duration_s)
            self._condition.notify_all()

    def _abandon_calls(self, _reason: str) -> None:
        """Wake any wait, and drop the calls, whose callbacks would keep the host's weights during the next load."""
        with self._condition:
            for stage in self._stages:
                stage.calls.clear()
            self._condition.notify_all()
