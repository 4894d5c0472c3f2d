"""One turn of the engine: what its stages hand to each other, and the judgement of its rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import cast

import numpy as np

from dspark.models.segments import DeviceLogits, ForwardResult, Logits, Taps
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logprobs import TokenLogprob
from dspark.sampling.processors import LogitsError
from dspark.sampling.tickets import ResidualIdentityError
from dspark.sampling.verify import Verdict, verify_greedy
from dspark.startup.speculative import RejectionMethod
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.leases import DraftRound
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.acceptance import judge, sample
from dspark_spark.engine.batch import Batch, width
from dspark_spark.engine.device_rows import DeviceRows
from dspark_spark.engine.pacing.depth import TurnTimes
from dspark_spark.engine.pacing.request_groups import GroupRound
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.split_logits import Round, SplitLogits
from dspark_spark.engine.substitutions import with_dictation, with_stand_in

DRAFTING_LAPS = ("send", "drafter", "link", "validate")


@dataclass(slots=True)
class Outcome:
    """What a turn is about to commit for one request: `accepted` drafts of its proposal, and `token` behind them.

    taps: of its anchor and its drafts; None for the token behind a prompt. error: what ends the request instead.
    logprobs: of these tokens, if the request asks for them.
    """

    sequence: Sequence
    proposal: Proposal | None
    taps: Taps | None
    accepted: int = 0
    token: int = 0
    error: Exception | None = None
    logprobs: tuple[TokenLogprob, ...] = ()


@dataclass(slots=True)
class Turn:
    """due: the rounds to verify. READ fills `batch.decoding` from them, VERIFY sets `result`, JUDGE `outcomes`.

    asked: whether any of these rounds asked for drafts. drafter_s: how long the workers say that they drafted.
    drafted: their deepest chain.
    verdicts: those that were found where the logits lie, by slot.
    """

    batch: Batch
    due: list[GroupRound]
    asked: bool = False
    drafter_s: float = 0.0
    drafted: int = 0
    result: ForwardResult | None = None
    outcomes: list[Outcome] = field(default_factory=list)
    verdicts: dict[int, Verdict | None] = field(default_factory=dict)

    def awaited(self) -> list[DraftRound]:
        """Its rounds that still wait for a worker."""
        return [round_.replies for round_ in self.due if round_.replies is not None and round_.replies.waiting]

    def times(self, laps: Mapping[str, float], *, refused: bool) -> TurnTimes:
        """What the planner learns from it. refused: a worker has said that it cannot draft for some request."""
        times = TurnTimes(self.batch.decode_rows(), len(self.batch.decoding), laps["verify"], laps["sample"], None)
        times.prefill = bool(self.batch.prefilling)
        times.depth = self.drafted
        times.requests = len(self.batch.decoding)
        for outcome in self.outcomes:
            times.tokens += outcome.accepted
            if outcome.proposal and outcome.proposal.copied:
                times.copied_rows += len(outcome.proposal.tokens)
                times.copied_tokens += outcome.accepted
        # What the attempts for one such request cost says nothing about drafting for the others. Late rounds do.
        too_long = refused and any(s.lease and s.lease.is_too_long for s, _ in self.batch.decoding)
        if self.asked and not too_long:
            times.draft_s = sum([laps.get(name, 0.0) for name in DRAFTING_LAPS])
        return times

    def tell(self, choice: DrafterChoice, laps: Mapping[str, float], without: Counter[str], *, rests: bool) -> None:
        """What the choice of the drafter learns from it. without: the requests that had no drafts, by cause."""
        if self.asked:
            asked = [request.lease for round_ in self.due for request in round_.asked.values()]
            wait_s = sum([laps.get(name, 0.0) for name in DRAFTING_LAPS])
            target_s = laps["verify"] + laps.get("sample", 0.0)
            choice.timed(asked, wait_s, target_s, self.drafted, is_lost=without["discarded"] > 0)
        elif rests or without["no_lease"]:
            choice.rules.went_without()

    def decide(self, method: RejectionMethod) -> None:
        """Find the outcome of every request that samples. Commits nothing."""
        assert self.result is not None
        if self.result.best is None:
            self._judge_elsewhere(self.result, method)
        taps = self.result.taps
        row = 0
        for sequence, proposal in self.batch.decoding:
            rows = slice(row, row + width(proposal))
            self._decide(Outcome(sequence, proposal, taps[rows]), rows, method)
            row = rows.stop
        for sequence in self.batch.completing() if self.batch.prefilling else ():
            self._decide(Outcome(sequence, None, None), slice(row, row + 1), method)
            row += 1

    def _judge_elsewhere(self, result: ForwardResult, method: RejectionMethod) -> None:
        """Logits on a GPU or on several ranks are judged there, as far as that can be done."""
        if isinstance(kept := result.logits, DeviceLogits):
            self.result = result = ForwardResult(cast(Logits, DeviceRows(kept, range(len(kept.best)))), result.taps)
        if isinstance(result.logits, SplitLogits):
            self.verdicts = result.logits.judge(self._rounds(), method)

    def _rounds(self) -> list[Round]:
        rounds = []
        row = 0
        for sequence, proposal in [*self.batch.decoding, *((s, None) for s in self.batch.completing())]:
            rounds.append((sequence, proposal, row))
            row += width(proposal)
        return rounds

    def _decide(self, outcome: Outcome, rows: slice, method: RejectionMethod) -> None:
        assert self.result is not None
        sequence = outcome.sequence
        proposal = outcome.proposal
        logits = self.result.logits
        best = self.result.best
        drafts = proposal.tokens if proposal else ()
        if best is not None and sequence.edits is None and sequence.greedy and -1 not in best[rows]:
            verdict: Verdict | None = verify_greedy(best[rows], drafts)
        else:
            verdict = self.verdicts.get(sequence.slot)
        try:
            if verdict is not None:
                outcome.accepted = verdict.accepted
                outcome.token = verdict.token
            elif proposal is None:
                outcome.token = sample(sequence, np.asarray(logits[rows]))
            else:
                outcome.accepted, outcome.token = judge(sequence, np.asarray(logits[rows]), proposal, method)
            if (dictation := sequence.dictation) is not None:
                outcome.accepted, outcome.token = with_dictation(dictation, drafts, outcome.accepted, outcome.token)
            if sequence.edits is not None:
                outcome.accepted, outcome.token = with_stand_in(sequence, drafts, outcome.accepted, outcome.token)
        except (LogitsError, GrammarError, ResidualIdentityError) as error:
            outcome.error = error
        self.outcomes.append(outcome)
