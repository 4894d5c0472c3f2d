"""A model runner that acts as a GPU does: it computes a step at its launch, and the engine learns the results late.

It drafts in the round, by following the target's likeliest tokens. A step that is launched ahead continues from
results that only the runner knows.
"""

from collections import abc
from copy import replace

from dspark.sampling.dyadic import OneHotRows
from dspark.startup.speculative import ResolvedDrafter
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.host_runner import HostRunner
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.step import EngineStep, PendingCommit
from tests.lab.sim.toy_models import ToyModels
from tests.lab.sim.toy_target import ToyTarget


class LateRunner(HostRunner):
    """A `ModelRunner` for `target`, or for a wrapper of it. A step's `launch` holds its outcomes, by slot."""

    is_asynchronous = True
    can_overlap = True
    drafts_in_round = True

    def __init__(self, drafter: ResolvedDrafter | None, models: ToyModels, target: ToyTarget) -> None:
        super().__init__(drafter, models.vocab)
        self._models = models
        self._target = target

    def can_launch_after(self, step: EngineStep) -> bool:
        return True

    def launch(self, step: EngineStep, has_arrivals: abc.Callable[[], bool]) -> None:
        in_flight: dict[int, PendingCommit] = step.follows.launch if step.follows else {}
        self._target.uncommitted = {slot: _list_run(outcome) for slot, outcome in in_flight.items()}
        batch = ForwardBatch([self._settle(*entry) for entry in step.batch.decoding], step.batch.prefilling)
        segments = batch.segments()
        if step.follows is not None:
            segments = [
                replace(segment, rollback_floor=len(sequence.tokens))
                for segment, (sequence, _) in zip(segments, step.batch.decoding, strict=True)
            ]
        result = self._model.forward(self._kv_cache, segments, logit_rows=batch.logit_rows())
        computed = EngineStep(batch, [], result=result)
        super().decide(computed)
        step.launch = {outcome.sequence.slot: outcome for outcome in computed.outcomes}
        step.max_drafted_depth = max(
            [len(each.tokens) for _, each in step.batch.decoding if each and each.is_pending], default=0
        )

    def _settle(self, sequence: Sequence, proposal: Proposal | None) -> tuple[Sequence, Proposal | None]:
        """Return the request as it is after the round in flight, and its drafts."""
        if run := self._target.uncommitted.get(sequence.slot):
            sequence = replace(sequence, tokens=sequence.tokens + run, round=sequence.round + 1)
        if proposal is not None and proposal.is_pending:
            drafts = self._models.follow_likeliest(sequence.tokens, len(proposal.tokens))
            proposal = Proposal(drafts, OneHotRows(drafts))
        return sequence, proposal

    def wait(self, step: EngineStep) -> None:
        step.batch.decoding = [(sequence, step.launch[sequence.slot].proposal) for sequence, _ in step.batch.decoding]

    def decide(self, step: EngineStep) -> None:
        step.outcomes = [
            replace(step.launch[sequence.slot], sequence=sequence) for sequence, _ in step.batch.sampling()
        ]


def _list_run(outcome: PendingCommit) -> list[int]:
    drafts = outcome.proposal.tokens if outcome.proposal else []
    return [*drafts[: outcome.accepted], outcome.token]
