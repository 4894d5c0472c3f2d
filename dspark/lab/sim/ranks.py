"""The other rank of a Spark group: a production `RankFollower`, and the texts that it commits.

A decision that was applied is kept as unresolved until the next plan, and dies when the rank joins another epoch: then
the texts are taken from rank 0's committed prefixes again, as a rebuilt group does.
"""

from __future__ import annotations

from collections.abc import Callable

from dspark.lab.rank_commit import Decision, Form, RankFollower, RankMessage, Turn
from dspark.lab.sim.clock import VirtualClock
from dspark.lab.sim.faults import Fault
from dspark.lab.sim.process import Process

Prefixes = Callable[[], dict[int, list[int]]]
"""The committed tokens of the sessions on rank 0."""


class Rank(Process):
    """Rank 1. `texts[session]` are the tokens that it has committed."""

    def __init__(
        self,
        name: str,
        clock: VirtualClock,
        deadline_ns: int,
        send: Callable[[list[RankMessage]], None],
        prefixes: Prefixes,
    ) -> None:
        super().__init__(name, clock)
        self.slow: tuple[Fault, int] | None = None
        self.on_applied: Callable[[Decision], None] | None = None
        self._deadline_ns, self._send, self._prefixes = deadline_ns, send, prefixes
        self.start()

    def start(self) -> None:
        """A new process, which is in no group."""
        self.alive = True
        self.follower = RankFollower(1, self._deadline_ns)
        self.texts: dict[int, list[int]] = {}
        self.after(self._deadline_ns // 2, self._tick)

    def receive(self, messages: list[RankMessage], _fault: Fault | None) -> None:
        """Messages of rank 0 arrive."""
        if not self.alive:
            return
        if self.slow is not None:
            fault, delay_ns = self.slow
            fault.hit()
            self.after(delay_ns, lambda: self._take(messages))
            return
        self.run(lambda: self._take(messages))

    def _take(self, messages: list[RankMessage]) -> None:
        follower = self.follower
        for message in messages:
            joining = isinstance(message, Form) and message.group_epoch > follower.group_epoch
            turn = follower.receive(message, self.clock())
            if joining and follower.group_epoch == message.group_epoch:
                self.texts = {session: list(text) for session, text in self._prefixes().items()}
            self._act(turn)

    def _tick(self) -> None:
        self._act(self.follower.expire(self.clock()))
        self.after(self._deadline_ns // 2, self._tick)

    def _act(self, turn: Turn) -> None:
        if turn.messages:
            self._send([message for _, message in turn.messages])
        if turn.apply is not None:
            self._apply(turn.apply)
            self._act(self.follower.applied())

    def _apply(self, decision: Decision) -> None:
        """Commit every item, all of it."""
        if self.on_applied is not None:
            self.on_applied(decision)
        running = self._prefixes()
        self.texts = {session: text for session, text in self.texts.items() if session in running}
        for item in decision.items:
            if item.session not in self.texts:
                self.texts[item.session] = list(running.get(item.session, ()))
            drafts = self.follower.copies[item.slot].tokens[: item.accepted] if item.accepted else ()
            self.texts[item.session] += [*drafts, item.token]
