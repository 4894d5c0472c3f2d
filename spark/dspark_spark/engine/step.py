"""The data that the stages of an engine step share.

Nothing here changes the text of a request. The engine's COMMIT stage applies the outcomes, and `engine` describes the
other stages. *Laps* are the seconds of each phase of the step, by name. The stages' names are in capitals.
"""

from collections import Counter, abc
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from dspark.models.segments import ForwardResult, Taps
from dspark.sampling.logprobs import TokenLogprob
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.choice.throughput import StepSample
from dspark_spark.drafting.leases import DraftRound, WorkerTotals
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.grammar_drafts import mark_step_saving_drafts
from dspark_spark.engine.pacing.depth import DepthPlanner, StepTiming
from dspark_spark.engine.pacing.request_groups import GroupRound
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.stopwatch import LapStopwatch
from dspark_spark.engine.substitutions import apply_forced_tokens, apply_substitution
from dspark_spark.monitoring.metrics import RoundRecord

DRAFTING_LAPS = ("send", "drafter", "link", "validate")
"""The laps of the stopwatch that together make the wait for drafts."""


class PendingCommit(Struct):
    """What a step is about to commit for one request: the first `accepted` drafts of its proposal, and then `token`."""

    sequence: Sequence
    proposal: Proposal | None
    taps: Taps | None
    """The taps (hidden states for the drafter) of the anchor and drafts, or None for the token after a prefill."""
    accepted: int = 0
    token: int = 0
    replaced_token: int | None = None
    """The token that the target has chosen, if the server forces `token` in its place."""
    error: Exception | None = None
    logprobs: tuple[TokenLogprob, ...] = ()
    """The logprobs of the committed tokens, if the request asks for them."""
    saved_steps: int = 0
    """The decode steps that the accepted drafts saved: one per draft, unless a grammar forces the next token."""
    steps_without_drafts: int = 1
    """The decode steps that the committed tokens would take without speculation. Drafts after a stop do not count."""
    worker: WorkerTotals | None = None
    """The worker that was asked for this round, even if it sent no proposal."""

    def settle(self, accepted: int, token: int) -> None:
        """Take the sampler's verdict, after the server's forced tokens and substitutions. Raises GrammarError."""
        sequence = self.sequence
        drafts = self.proposal.tokens if self.proposal else ()
        if sequence.token_forcer is not None:
            accepted, token, self.replaced_token = apply_forced_tokens(sequence.token_forcer, drafts, accepted, token)
        self.saved_steps = accepted
        if sequence.edits is not None:
            substituted = apply_substitution(sequence, drafts, accepted, token)
            if substituted != (accepted, token):
                accepted, token = substituted
                self.replaced_token = None
            self.saved_steps = _count_saved_steps(sequence, drafts[:accepted])
        self.accepted = accepted
        self.token = token

    def count(self, tally: RoundRecord, planner: DepthPlanner | None) -> None:
        """Tell the planner how the drafts have fared, or count a step without any. Call this before the commit."""
        sequence = self.sequence
        if self.proposal is not None:
            if planner is not None and not self.proposal.from_lookup:
                planner.record_acceptance(sequence.slot, sequence.lane, len(self.proposal.tokens), self.saved_steps)
        elif len(sequence.tokens) > sequence.prompt_length:
            sequence.counters.target_only_steps += 1
            if self.taps is None:
                tally.target_only["forced_tokens" if sequence.computes_forced else "resumed"] += 1


class EngineStep(Struct):
    """The state of one engine step, which has one forward pass of the target."""

    batch: ForwardBatch
    due: list[GroupRound]
    """The request groups whose drafts this step verifies. READ fills `batch.decoding` from them."""
    asked: bool = False
    """Whether any of these rounds asked a worker for drafts."""
    drafter_s: float = 0.0
    """The drafting time that the workers have reported, or that a drafter in the round has taken."""
    max_drafted_depth: int = 0
    result: ForwardResult | None = None
    """The output of the forward pass, if that comes to the host. VERIFY sets it."""
    taps: Taps | None = None
    """The taps of all tokens of the pass, which are valid until the next one. They are there from JUDGE on."""
    outcomes: list[PendingCommit] = []
    """The outcome of each request that samples, which JUDGE sets."""
    is_timed: bool = True
    """Whether the step's times say anything about later steps, which those of capturing a CUDA graph do not."""
    overlapped_s: float | None = None
    """The GPU's own time for a step that was launched ahead. The host has worked in its shadow."""
    follows: EngineStep | None = None
    """The step in flight, while this one is being launched ahead of its results (see `step_ahead`)."""
    launch: Any = None
    """Whatever an asynchronous model runner keeps of the step."""

    def fail_request(self, sequence: Sequence, error: Exception) -> None:
        """Replace a prefilling request's outcome, if it has one, by this error."""
        self.outcomes = [outcome for outcome in self.outcomes if outcome.sequence is not sequence]
        self.outcomes.append(PendingCommit(sequence, None, None, error=error))

    def list_asked_workers(self) -> dict[int, WorkerTotals | None]:
        """Return the worker that was asked for each slot's drafts."""
        return {slot: request.lease.worker for round_ in self.due for slot, request in round_.asked.items()}

    def awaited(self) -> list[DraftRound]:
        """Return the rounds that still wait for a worker."""
        return [round_.replies for round_ in self.due if round_.replies is not None and round_.replies.waiting]

    def split_drafting_lap(self, stopwatch: LapStopwatch, *, is_other_group_asked: bool) -> None:
        """Move `drafter_s` into a lap of its own, out of the laps in which the engine has waited for the drafter.

        The laps of a step that was launched ahead say nothing about the GPU, so they first become one of its length.
        """
        if self.overlapped_s is not None:
            stopwatch.merge("verify", min_s=self.overlapped_s)
        if self.asked:
            remaining_s = stopwatch.split("link", "drafter", self.drafter_s)
            if not is_other_group_asked:  # a worker that wakes on this thread's core drafts before the send returns
                stopwatch.split("send", "drafter", remaining_s)
        elif self.max_drafted_depth:
            stopwatch.split("verify", "drafter", self.drafter_s)

    def make_timing(self, laps: Mapping[str, float], *, refused: bool) -> StepTiming:
        """Summarize the step for the depth planner. `refused` says that a worker could not draft for some request."""
        decoding = self.batch.decoding
        timing = StepTiming(
            batch_tokens=self.batch.decode_rows(),
            committed_tokens=len(decoding),
            verify_s=laps["verify"],
            sample_s=laps["sample"],
            draft_s=None,
            has_prefill=bool(self.batch.prefilling),
            depth=self.max_drafted_depth,
            requests=len(decoding),
        )
        for outcome in self.outcomes:
            timing.committed_tokens += outcome.saved_steps
            if outcome.proposal and outcome.proposal.from_lookup:
                timing.lookup_drafts += len(outcome.proposal.tokens)
                timing.lookup_accepted += outcome.saved_steps
        # A request that exceeds the worker's context is refused at once, which says nothing about drafting time.
        has_overlong = refused and any(sequence.lease and sequence.lease.is_too_long for sequence, _ in decoding)
        if (self.asked or self.max_drafted_depth) and not has_overlong:
            timing.draft_s = sum([laps.get(name, 0.0) for name in DRAFTING_LAPS])
        return timing

    def report_to(
        self, choice: DrafterChoice, laps: Mapping[str, float], target_only: Counter[str], *, is_paused: bool
    ) -> None:
        """Report the step to `choice`, which compares drafters. `target_only` counts draftless requests by reason."""
        target_s = laps["verify"] + laps.get("sample", 0.0)
        if self.asked:
            leases = [request.lease for round_ in self.due for request in round_.asked.values()]
            wait_s = sum([laps.get(name, 0.0) for name in DRAFTING_LAPS])
            choice.record_wait(leases, wait_s, target_s, self.max_drafted_depth, is_lost=target_only["discarded"] > 0)
        elif is_paused or target_only["no_lease"]:
            choice.rules.record_draftless_step()

        leases = [sequence.lease for sequence, _ in self.batch.decoding if sequence.lease is not None]
        if leases and not target_only["worker_down"]:
            # Steps in which the drafter was not ready, or not worth asking, also count against it.
            depends_on_drafter = self.asked or target_only["no_lease"] or target_only["adaptive_depth"]
            choice.record_step(leases, self._make_sample(laps, target_s, is_neutral=not depends_on_drafter))

    def _make_sample(self, laps: Mapping[str, float], target_s: float, *, is_neutral: bool) -> StepSample:
        """Summarize the step for the comparison of drafters. `is_neutral` says that the drafter did not affect it."""
        judged_drafts = 0
        rejections = 0
        expected_rejections = 0.0
        for outcome in self.outcomes:
            proposal = outcome.proposal
            if proposal is None or proposal.from_lookup:
                continue
            judged_count = min(outcome.accepted + 1, len(proposal.tokens))
            judged_drafts += judged_count
            rejections += judged_count - outcome.accepted
            expected_rejections += sum(1 - confidence for confidence in proposal.confidences[:judged_count])
        return StepSample(
            step_s=sum(laps.values()),
            target_s=target_s,
            requests=len(self.batch.decoding),
            batch_tokens=self.batch.decode_rows(),
            committed_tokens=sum(1 + outcome.saved_steps for outcome in self.outcomes),
            judged_drafts=judged_drafts,
            rejections=rejections,
            expected_rejections=expected_rejections,
            is_neutral=is_neutral,
            context_tokens=sum(len(sequence.tokens) for sequence, _ in self.batch.decoding) // len(self.batch.decoding),
        )


def _count_saved_steps(sequence: Sequence, accepted_drafts: abc.Sequence[int]) -> int:
    state = sequence.grammar_forcing_state()
    return len(accepted_drafts) if state is None else mark_step_saving_drafts(state, accepted_drafts).count(True)
