"""The data that the stages of an engine step share, and the decision of which tokens each request commits.

Nothing here changes the text of a request. The engine's COMMIT stage applies the outcomes, and `engine` describes the
other stages.

A *proposal* is a request's draft tokens, which follow its *anchor*, the last committed token. *Laps* are the seconds of
each phase of the step, by name. The stages' names are in capitals.
"""

from collections import Counter, abc
from collections.abc import Mapping
from typing import cast

import numpy as np
from msgspec import Struct

from dspark.models.segments import DeviceLogits, ForwardResult, Logits, Taps
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logprobs import TokenLogprob
from dspark.sampling.processors import LogitsError
from dspark.sampling.tickets import ResidualIdentityError
from dspark.sampling.verify import RoundVerdict, verify_greedy
from dspark.startup.speculative import RejectionMethod
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.choice.throughput import StepSample
from dspark_spark.drafting.leases import DraftRound, WorkerTotals
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.acceptance import sample, verify_proposal
from dspark_spark.engine.batch import ForwardBatch, count_decode_rows
from dspark_spark.engine.device_rows import DeviceRows
from dspark_spark.engine.grammar_drafts import mark_step_saving_drafts
from dspark_spark.engine.pacing.depth import StepTiming
from dspark_spark.engine.pacing.request_groups import GroupRound
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.split_logits import RequestRows, SplitLogits
from dspark_spark.engine.substitutions import apply_forced_tokens, apply_substitution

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


class EngineStep(Struct):
    """The state of one engine step, which has one forward pass of the target."""

    batch: ForwardBatch
    due: list[GroupRound]
    """The request groups whose drafts this step verifies. READ fills `batch.decoding` from them."""
    asked: bool = False
    """Whether any of these rounds asked a worker for drafts."""
    drafter_s: float = 0.0
    """The drafting time that the workers have reported."""
    max_drafted_depth: int = 0
    result: ForwardResult | None = None
    """The output of the forward pass, which VERIFY sets."""
    outcomes: list[PendingCommit] = []
    """The outcome of each request that samples, which JUDGE sets."""
    verdicts: dict[int, RoundVerdict | None] = {}
    """The verdicts that were reached on a GPU or on the ranks, by slot."""

    def awaited(self) -> list[DraftRound]:
        """Return the rounds that still wait for a worker."""
        return [round_.replies for round_ in self.due if round_.replies is not None and round_.replies.waiting]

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
        if self.asked and not has_overlong:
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

    def decide(self, method: RejectionMethod) -> None:
        """Fill `outcomes` with the tokens to commit, for each request that samples. This commits nothing yet."""
        assert self.result is not None
        if self.result.argmax_ids is None:  # the pass has not returned the argmaxes, so its logits may be elsewhere
            self._verify_in_place(self.result, method)
        taps = self.result.taps
        workers = {slot: request.lease.worker for round_ in self.due for slot, request in round_.asked.items()}
        row = 0
        for sequence, proposal in self.batch.decoding:
            rows = slice(row, row + count_decode_rows(proposal))
            outcome = PendingCommit(sequence, proposal, taps[rows], worker=workers.get(sequence.slot))
            self._decide_request(outcome, rows, method)
            row = rows.stop
        if self.batch.prefilling:
            for sequence in self.batch.completing():
                self._decide_request(PendingCommit(sequence, proposal=None, taps=None), slice(row, row + 1), method)
                row += 1

    def _verify_in_place(self, result: ForwardResult, method: RejectionMethod) -> None:
        """Verify drafts where the logits are, on a GPU or across ranks, for the requests that allow it."""
        if isinstance(result.logits, DeviceLogits):
            on_device = DeviceRows(result.logits, range(len(result.logits.argmax_ids)))
            result = ForwardResult(cast(Logits, on_device), result.taps)
            self.result = result
        if isinstance(result.logits, SplitLogits):
            self.verdicts = result.logits.verify(self._list_rounds(), method)

    def _list_rounds(self) -> list[RequestRows]:
        rounds = []
        row = 0
        completing = [(sequence, None) for sequence in self.batch.completing()]
        for sequence, proposal in [*self.batch.decoding, *completing]:
            rounds.append((sequence, proposal, row))
            row += count_decode_rows(proposal)
        return rounds

    def _decide_request(self, outcome: PendingCommit, rows: slice, method: RejectionMethod) -> None:
        """Fill in one request's outcome from its `rows` of the logits, and append it to `outcomes`."""
        assert self.result is not None
        sequence = outcome.sequence
        proposal = outcome.proposal
        logits = self.result.logits
        argmax_ids = self.result.argmax_ids
        drafts = proposal.tokens if proposal else ()
        # The pass may have found each argmax already. It gives -1 where the maximum is not finite.
        if argmax_ids is not None and sequence.edits is None and sequence.greedy and -1 not in argmax_ids[rows]:
            verdict: RoundVerdict | None = verify_greedy(argmax_ids[rows], drafts)
        else:
            verdict = self.verdicts.get(sequence.slot)
        try:
            if verdict is not None:
                outcome.accepted = verdict.accepted
                outcome.token = verdict.token
            elif proposal is None:
                outcome.token = sample(sequence, np.asarray(logits[rows]))
            else:
                outcome.accepted, outcome.token = verify_proposal(sequence, np.asarray(logits[rows]), proposal, method)
            if sequence.token_forcer is not None:
                outcome.accepted, outcome.token, outcome.replaced_token = apply_forced_tokens(
                    sequence.token_forcer, drafts, outcome.accepted, outcome.token
                )
            outcome.saved_steps = outcome.accepted
            if sequence.edits is not None:
                substituted = apply_substitution(sequence, drafts, outcome.accepted, outcome.token)
                if substituted != (outcome.accepted, outcome.token):
                    outcome.accepted, outcome.token = substituted
                    outcome.replaced_token = None
                outcome.saved_steps = _count_saved_steps(sequence, drafts[: outcome.accepted])
        except (LogitsError, GrammarError, ResidualIdentityError) as error:
            outcome.error = error
        self.outcomes.append(outcome)


def _count_saved_steps(sequence: Sequence, accepted_drafts: abc.Sequence[int]) -> int:
    state = sequence.grammar_forcing_state()
    return len(accepted_drafts) if state is None else mark_step_saving_drafts(state, accepted_drafts).count(True)
