"""The model runner whose drafts, logits and taps (hidden states for a drafter) all pass through the host.

It serves every `Target`: the packed engine, llama.cpp, torch, ranks and pipeline stages. `model_runner` describes its
methods. A *proposal* is a request's draft tokens.
"""

from collections import abc
from typing import Any, cast

import numpy as np

from dspark.models.segments import DeviceLogits, ForwardResult, Logits, Target
from dspark.sampling.logprobs import LogprobReader
from dspark.sampling.verify import RoundVerdict, verify_greedy
from dspark.startup.speculative import RejectionMethod, ResolvedDrafter
from dspark_spark.engine.acceptance import REQUEST_ERRORS, judge
from dspark_spark.engine.batch import InterruptibleTarget, count_decode_rows
from dspark_spark.engine.device_rows import DeviceRows
from dspark_spark.engine.pacing.pass_times import make_forward_timer
from dspark_spark.engine.scoring import score
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.split_logits import RequestRows, SplitLogits
from dspark_spark.engine.step import EngineStep, PendingCommit


class HostRunner:
    """A `ModelRunner` for the drafts of workers that run `drafter`, and for those of prompt lookup."""

    is_asynchronous = False
    can_overlap = False
    drafts_in_round = False
    max_sampled_rows: int | None = None

    def __init__(self, drafter: ResolvedDrafter | None, vocab_size: int) -> None:
        self._tap_layers = drafter.tap_layers if drafter else ()
        self.rejection_method: RejectionMethod = drafter.rejection_sample_method if drafter else "block"
        self._logprobs = LogprobReader(vocab_size)

    def attach_target(self, model: Target, kv_cache: Any) -> None:
        self._model = model
        self._kv_cache = kv_cache

    def detach_target(self) -> None:
        del self._model, self._kv_cache

    def make_pass_timer(self, text: abc.Sequence[int]) -> abc.Callable[[int], float]:
        return make_forward_timer(self._model, text)

    def add_request(self, sequence: Sequence) -> None:
        """Do nothing, since the request's whole state is in `sequence`."""

    remove_request = add_request

    def can_launch_after(self, step: EngineStep) -> bool:
        return False

    def launch(self, step: EngineStep, has_arrivals: abc.Callable[[], bool]) -> None:
        batch = step.batch
        if batch.prefilling and self._model.description.pipeline_stages > 1:
            pipeline = cast(InterruptibleTarget, self._model)
            step.result = batch.run_until_arrival(pipeline, self._kv_cache, self._tap_layers, has_arrivals)
        else:
            step.result = self._model.forward(
                self._kv_cache, batch.segments(), tap_layers=self._tap_layers, logit_rows=batch.logit_rows()
            )

    def wait(self, step: EngineStep) -> None:
        """Do nothing, since `launch` has finished the pass."""

    def decide(self, step: EngineStep) -> None:
        assert step.result is not None
        # Unless the pass has returned the argmaxes, its logits may be elsewhere.
        verdicts = self._verify_in_place(step) if step.result.argmax_ids is None else {}
        result = step.result
        step.taps = result.taps
        workers = step.list_asked_workers()
        row = 0
        for sequence, proposal in step.batch.decoding:
            rows = slice(row, row + count_decode_rows(proposal))
            outcome = PendingCommit(sequence, proposal, result.taps[rows], worker=workers.get(sequence.slot))
            step.outcomes.append(self._decide_request(outcome, result, rows, verdicts.get(sequence.slot)))
            row = rows.stop
        if step.batch.prefilling:
            for sequence in step.batch.completing():
                outcome = PendingCommit(sequence, proposal=None, taps=None)
                rows = slice(row, row + 1)
                step.outcomes.append(self._decide_request(outcome, result, rows, verdicts.get(sequence.slot)))
                row += 1
        score(step, self._logprobs)

    def _verify_in_place(self, step: EngineStep) -> dict[int, RoundVerdict | None]:
        """Verify drafts where the logits are, on a GPU or across ranks, and return the verdicts reached, by slot."""
        assert step.result is not None
        logits = step.result.logits
        if isinstance(logits, DeviceLogits):
            logits = cast(Logits, DeviceRows(logits, range(len(logits.argmax_ids))))
            step.result = ForwardResult(logits, step.result.taps)
        if not isinstance(logits, SplitLogits):
            return {}
        rounds: list[RequestRows] = []
        row = 0
        for sequence, proposal in step.batch.sampling():
            rounds.append((sequence, proposal, row))
            row += count_decode_rows(proposal)
        return logits.verify(rounds, self.rejection_method)

    def _decide_request(
        self, outcome: PendingCommit, result: ForwardResult, rows: slice, verdict: RoundVerdict | None
    ) -> PendingCommit:
        """Fill in one request's outcome from its `rows` of the logits, unless it has a `verdict`, and return it."""
        sequence = outcome.sequence
        proposal = outcome.proposal
        argmax_ids = result.argmax_ids
        # The pass may have found each argmax already. It gives -1 where the maximum is not finite.
        if argmax_ids is not None and sequence.edits is None and sequence.greedy and -1 not in argmax_ids[rows]:
            verdict = verify_greedy(argmax_ids[rows], proposal.tokens if proposal else ())
        try:
            if verdict is None:
                outcome.settle(*judge(sequence, np.asarray(result.logits[rows]), proposal, self.rejection_method))
            else:
                outcome.settle(verdict.accepted, verdict.token)
        except REQUEST_ERRORS as error:
            outcome.error = error
        return outcome
