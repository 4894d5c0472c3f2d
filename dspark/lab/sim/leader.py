"""Rank 0's side of the agreement: a production `RankLeader` that is given the engine's turns."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from dspark.lab.rank_commit import (
    Decision,
    DecisionItem,
    LeaderState,
    PlanItem,
    ProposalCopy,
    RankLeader,
    RankMessage,
    Turn,
)
from dspark.lab.sim.clock import MS
from dspark.lab.sim.options import Options
from dspark.lab.sim.process import Process
from dspark.lab.sim.trace import Trace
from dspark.lab.sim.traffic import session_of
from dspark.lab.sim.watch import ModelWatch
from dspark_spark.engine.batch import Batch
from dspark_spark.engine.turn import Outcome


class Leader:
    """Of the last plan: `agreed` once all ranks have answered it, `resolved` once the others have committed its
    decision, `failed` when the group broke before that. A broken group is formed anew. `world` sets `send`.
    """

    send: Callable[[list[RankMessage]], None]

    def __init__(self, process: Process, options: Options, trace: Trace) -> None:
        self.agreed: tuple[PlanItem, ...] | None = None
        self.resolved: Decision | None = None
        self.failed = False
        self.watch: ModelWatch | None = None
        deadline_ns = options.rank_deadline_ms * MS
        self._leader = RankLeader(options.ranks, deadline_ns, deadline_ns // 4)
        self._process, self._trace = process, trace

    @property
    def ready(self) -> bool:
        return self._leader.state is LeaderState.READY

    def form(self) -> None:
        """Begin a new group epoch."""
        epoch = self._leader.group_epoch + 1
        if self.watch is not None:
            self.watch.formed(self._process.name, epoch, self._leader.ranks)
        self._act(self._leader.form(epoch, self._process.clock()))

    def plan(self, batch: Batch, generations: Mapping[int, int]) -> None:
        """Share the batch's drafts and name every request that samples. generations: of the proposals, by slot."""
        self.agreed, self.resolved, self.failed = None, None, not self.ready
        if self.failed:
            return
        items = []
        for sequence, proposal in [*batch.decoding, *((sequence, None) for sequence in batch.completing())]:
            key = sequence.slot, session_of(sequence), generations.get(sequence.slot, 0), sequence.round
            if proposal is None:
                items.append(PlanItem(*key))
            else:
                copy = ProposalCopy(self._leader.group_epoch, *key, tuple(proposal.tokens))
                self._act(self._leader.share(copy))
                items.append(PlanItem(*key, len(copy.tokens), copy.digest))
        self._act(self._leader.plan(items, self._process.clock()))

    def decide(self, outcomes: list[Outcome]) -> None:
        pairs = zip(self.agreed or (), outcomes, strict=True)
        items = [DecisionItem(*item[:4], outcome.accepted, outcome.token, item.cause) for item, outcome in pairs]
        self._act(self._leader.decide(items, self._process.clock()))

    def receive(self, message: RankMessage) -> None:
        self._act(self._leader.receive(message, self._process.clock()))

    def expire(self) -> None:
        self._act(self._leader.expire(self._process.clock()))

    def _act(self, turn: Turn) -> None:
        if turn.messages:
            self.send([message for _, message in turn.messages])
        if turn.agreed is not None:
            self.agreed = turn.agreed
        if turn.resolved is not None:
            decision = self.resolved = turn.resolved
            if self.watch is not None:
                self.watch.resolved(self._process.name, decision.group_epoch, decision.sequence, decision.digest)
        if turn.failed:
            self._trace.emit("epoch_over", self._process.name, turn.failed)
            self.failed = True
            self._process.after(MS, self.form)
