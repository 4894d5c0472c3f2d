"""The `ModelRunner` that computes a whole step on the GPU. `engine.model_runner` describes its methods.

The host uploads each request's last token and a few numbers, and gets back its drafts and a *verdict*: the number of
accepted drafts, the token after them, and a status. Two kinds of request take more (`SamplerPath`):

- One with a grammar or similar bans needs a mask for each draft. The host fetches the drafts, and makes the masks while
  the target computes.
- One with a rare sampler, such as DRY, or with a worker's dense q, has its logits fetched, and is judged by the CPU's
  sampler.

With draft workers, the host also uploads their drafts and their q, and gets back the taps (hidden states) for them.

Without workers, a step may be launched while the one before it is in flight (`engine.step_ahead`), unless the host has
to see that one's drafts or logits.

Invariant: the number of a request's drafts that are verified depends on no draw.
"""

import time
from collections import abc
from contextlib import suppress
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from msgspec import Struct

from dspark.drafters.kind import NEARLY_GREEDY_TEMPERATURE
from dspark.drafters.proposer import Proposer, Text
from dspark.models.engines.on_cuda.paged_batch import SegmentArrays
from dspark.models.engines.on_cuda.pending_anchors import PENDING_ANCHOR
from dspark.models.engines.on_cuda.sizes import MAX_GRAPH_TOKENS, count_sampled_rows, pad_count
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.segments import Segment, Target
from dspark.sampling.grammar import GrammarError
from dspark.sampling.on_device.records import RECORD_WORDS, Status, Word
from dspark.sampling.on_device.sampler import DeviceSampler, SamplerPath
from dspark.startup.speculative import RejectionMethod, ResolvedDrafter
from dspark_proto import Lane
from dspark_spark.cuda_runner import scoring
from dspark_spark.cuda_runner.device_round import DeviceRound
from dspark_spark.cuda_runner.round_results import RoundResults
from dspark_spark.cuda_runner.sampled_requests import SampledRequests, StepRequests, pad_records
from dspark_spark.cuda_runner.worker_rows import WorkerRows
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.acceptance import REQUEST_ERRORS, judge
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.sequence import MAX_FORCED_TOKENS, Sequence
from dspark_spark.engine.step import EngineStep, PendingCommit


class _Launch(Struct):
    """What the runner keeps of a step, from its launch until its outcomes."""

    requests: StepRequests
    results: RoundResults
    is_ahead: bool
    drafted_tokens: int = 0
    """The number of the pass's first tokens that hold all drafts of the device."""
    mask_errors: dict[int, GrammarError] = {}
    """The errors of grammars, by first row."""
    verdicts: list[list[int]] = []
    is_noted: bool = False
    """Whether the device has handed the verdicts to the next round, and has counted them for the penalties."""


class CudaRunner:
    """Computes the steps of a `PagedTarget`, whose prefill chunks together have at most `max_prefill_tokens`.

    `proposer` is the loaded `drafter`, which otherwise runs in workers. Without a `drafter`, only prompt lookup and
    grammars draft. Without `has_sampler_kernels`, the sampler runs its reference. Without `can_overlap`, only one
    step is in flight.
    """

    is_asynchronous = True
    max_sampled_rows: int | None = None

    def __init__(
        self,
        max_prefill_tokens: int,
        has_sampler_kernels: bool,
        drafter: ResolvedDrafter | None = None,
        proposer: Proposer | None = None,
        *,
        can_overlap: bool = True,
    ) -> None:
        self.can_overlap = can_overlap and (drafter is None or proposer is not None)
        self.drafts_in_round = proposer is not None
        self._max_prefill_tokens = max_prefill_tokens
        self._has_sampler_kernels = has_sampler_kernels
        self._drafter = drafter
        self._proposer = proposer
        self._method: RejectionMethod = drafter.rejection_sample_method if drafter else "block"

    @torch.inference_mode()
    def attach_target(self, model: Target, kv_cache: Any) -> None:
        decoder = cast(PagedTarget, model).decoder
        slots = kv_cache.padding_slot
        max_depth = self._drafter.depth if self._drafter else 0
        self.max_sampled_rows = max_rows = count_sampled_rows(slots)
        # A request that computes tokens which its grammar has forced is exempt from the budget for prefill.
        max_pass_tokens = MAX_GRAPH_TOKENS + self._max_prefill_tokens + slots * (1 + MAX_FORCED_TOKENS)
        self._cache = kv_cache
        self._running: dict[int, Sequence] = {}
        with torch.cuda.device(kv_cache.device):
            self._sampler = DeviceSampler(
                slots,
                model.description.vocab_size,
                max_rows,
                max_depth,
                kv_cache.device,
                method=self._method,
                uses_kernels=self._has_sampler_kernels,
            )
            self._sampler.warm_up()
            if self._proposer is not None:
                self._proposer.attach(kv_cache, max_pass_tokens)
        self._requests = SampledRequests(self._sampler, self._drafter)
        workers_drafter = None if self._proposer else self._drafter
        self._worker_rows = WorkerRows(self._sampler, max_rows if workers_drafter else 0, kv_cache.device)
        self._round = self._make_round(
            decoder,
            kv_cache,
            self._sampler,
            self._proposer,
            max_pass_tokens=max_pass_tokens,
            max_rows=max_rows,
            max_depth=max_depth,
            # The reference sampler reads on the host. Only a mock of CUDA captures references.
            uses_graphs=decoder.operators.can_capture and self._has_sampler_kernels == decoder.operators.uses_kernels,
            suppressed_ids=model.description.suppressed_ids,
            worker_tap_layers=workers_drafter.tap_layers if workers_drafter else (),
        )

    def _make_round(self, *arguments: Any, **options: Any) -> DeviceRound:
        """Build the round of `attach_target`. Ranks have their own kind."""
        return DeviceRound(*arguments, **options)

    def detach_target(self) -> None:
        del self._cache, self._running, self._sampler, self._requests, self._worker_rows, self._round

    def make_pass_timer(self, text: abc.Sequence[int]) -> abc.Callable[[int], float]:
        return partial(self._time_pass, text)

    @torch.inference_mode()
    def _time_pass(self, text: abc.Sequence[int], token_count: int) -> float:
        """Time the graphs of a pass and its sampling on padding, whose ids from `text` spread over the experts."""
        round_ = self._round
        row_count = min(token_count, len(round_.logits))
        records = np.zeros((round_.count_records(row_count), RECORD_WORDS), np.int64)
        graph_count = round_.graph_count
        with torch.cuda.device(self._cache.device):
            torch.cuda.synchronize()  # a step ahead that all its requests have left may still be running
            started_s = time.perf_counter()
            with round_.inputs.open():
                round_.stage_pass(SegmentArrays.of([]), token_count, text[:token_count])
                round_.stage_rows(records, range(row_count), np.full(row_count, -1))
            round_.forward()
            round_.sample()
            round_.results.begin_download(0, 0)
            round_.results.end_download()
        has_captured = round_.graph_count > graph_count
        return self._time_pass(text, token_count) if has_captured else time.perf_counter() - started_s

    @torch.inference_mode()
    def add_request(self, sequence: Sequence) -> None:
        if self._proposer is not None:
            if sequence.computed:  # its hit may be in the pages of a running request that has taken no drafts lately
                others = [other for other in self._running.values() if not other.loading]
                self._catch_up([Text(other.slot, other.tokens, other.computed) for other in others])
            self._running[sequence.slot] = sequence
            is_cold = self._requests.draft_temperature(sequence) < NEARLY_GREEDY_TEMPERATURE
            text = Text(sequence.slot, sequence.tokens, sequence.computed)
            self._proposer.add_request(text, is_nearly_greedy=is_cold and sequence.lane is not Lane.MATCH)

    @torch.inference_mode()
    def remove_request(self, sequence: Sequence) -> None:
        self._requests.remove(sequence.slot)
        self._running.pop(sequence.slot, None)
        self._catch_up([Text(sequence.slot, sequence.tokens, sequence.computed)])

    def _catch_up(self, texts: abc.Sequence[Text]) -> None:
        """Let the drafter write its entries of these texts, which later requests may share. That may fail."""
        if self._proposer is not None:
            with torch.cuda.device(self._cache.device), suppress(torch.OutOfMemoryError):
                self._proposer.catch_up(texts)

    def can_launch_after(self, step: EngineStep) -> bool:
        requests = step.launch.requests
        needs_logits = any([sequence.request.params.logprobs is not None for sequence, _ in step.batch.decoding])
        return not needs_logits and all([path is SamplerPath.DEVICE for path in requests.paths])

    @torch.inference_mode()
    def launch(self, step: EngineStep, has_arrivals: abc.Callable[[], bool]) -> None:
        round_ = self._round
        batch = step.batch
        graph_count = round_.graph_count
        if self._proposer is None:
            _cut_to_rows(batch, len(round_.logits))
        with torch.cuda.device(self._cache.device):
            launch = self._upload(step)
            requests = launch.requests
            launch.results.mark_begun()
            if launch.drafted_tokens:
                round_.draft()
                if SamplerPath.MASKED in requests.paths:
                    launch.results.begin_download(launch.drafted_tokens, 0)
            round_.forward()
            round_.begin_tap_download(batch.decode_rows() + sum([chunk for _, chunk in batch.prefilling]))
            if SamplerPath.MASKED in requests.paths:
                self._set_masks(launch)
            if requests.worker_rows:
                self._worker_rows.write()
            if requests.sampling:
                round_.sample()
            launch.results.begin_download(launch.drafted_tokens, len(requests.sampling))
            round_.write_context()
        if batch.prefilling:
            self._catch_up([Text(each.slot, each.tokens, each.computed + chunk) for each, chunk in batch.prefilling])
        step.is_timed = round_.graph_count == graph_count

    def _upload(self, step: EngineStep) -> _Launch:
        """Put the inputs of all parts of the step's round on the device."""
        round_ = self._round
        batch = step.batch
        if step.follows is None:
            pending_drafts = {}
            segments = SegmentArrays.reserving(self._cache, batch.segments())
        else:
            pending_drafts = step.follows.batch.count_drafts()
            segments = self._reserve_ahead(batch, pending_drafts)
            round_.note_verdicts(has_penalties=step.follows.launch.requests.has_penalties)
            step.follows.launch.is_noted = True
        requests = self._requests.describe(batch.sampling(), is_ahead=step.follows is not None)
        with round_.inputs.open():
            round_.stage_pass(segments, len(segments.ids))
            launch = step.launch = _Launch(requests, round_.results, is_ahead=step.follows is not None)
            self._stage_drafts(step, pending_drafts)
            if requests.worker_rows:
                self._worker_rows.stage(requests.worker_rows)
            if requests.sampling:
                record_indices = np.arange(len(requests.sampling)).repeat(1 + requests.depths)
                row_count = len(record_indices)
                records = pad_records(requests.records, round_.count_records(row_count))
                round_.stage_rows(records, batch.logit_rows()[:row_count], record_indices)
        if step.follows is not None:
            round_.settle()
        return launch

    def _reserve_ahead(self, batch: ForwardBatch, pending_drafts: dict[int, int]) -> SegmentArrays:
        segments = [
            Segment(sequence.slot, sequence.computed + 1, (PENDING_ANCHOR, *(proposal.tokens if proposal else ())))
            for sequence, proposal in batch.decoding
        ]
        draft_counts = np.array([pending_drafts[segment.slot] for segment in segments])
        return SegmentArrays.reserving_ahead(self._cache, segments, draft_counts)

    def _stage_drafts(self, step: EngineStep, pending_drafts: dict[int, int]) -> None:
        if self._proposer is None:
            return
        requests = step.launch.requests
        drafted = np.flatnonzero(requests.is_drafted)
        step.max_drafted_depth = 0
        if not len(drafted):
            return
        sequences = [requests.sampling[index][0] for index in drafted.tolist()]
        records = requests.records[drafted]
        texts = [
            Text(sequence.slot, sequence.tokens, anchor_position, pending_drafts.get(sequence.slot))
            for sequence, anchor_position in zip(sequences, records[:, Word.ANCHOR_POSITION].tolist(), strict=True)
        ]
        # The decoding requests come first in the pass, so their rows are also the indices of their tokens.
        first_rows = requests.first_rows[drafted]
        depths = requests.depths[drafted]
        self._round.stage_drafts(texts, pad_records(records, pad_count(len(drafted))), first_rows, depths)
        step.max_drafted_depth = int(depths.max())
        step.launch.drafted_tokens = int(first_rows[-1] + 1 + depths[-1])

    def _set_masks(self, launch: _Launch) -> None:
        """Upload the masks of the requests that need some."""
        requests = launch.requests
        pass_tokens = launch.results.end_download()[0] if launch.drafted_tokens else []
        masked = []
        for (sequence, proposal), path, row in zip(
            requests.sampling, requests.paths, requests.first_rows.tolist(), strict=True
        ):
            if path is SamplerPath.MASKED and (edits := sequence.edit_state()) is not None:
                drafts = _fill_in(proposal, pass_tokens, row).tokens if proposal else []
                masked.append((row, edits, drafts))
        launch.mask_errors = self._sampler.set_masks(masked)

    def wait(self, step: EngineStep) -> None:
        launch: _Launch = step.launch
        pass_tokens, launch.verdicts = launch.results.end_download()
        if len(launch.verdicts) > len(step.batch.sampling()):  # some requests have left since the launch
            kept_indices = launch.requests.keep_only(step.batch.sampling())
            launch.verdicts = [launch.verdicts[index] for index in kept_indices]
        step.taps = self._round.host_taps
        if launch.is_ahead:
            step.overlapped_s = launch.results.read_round_s()
        if launch.drafted_tokens:
            step.drafter_s = launch.results.read_draft_s()
            first_rows = launch.requests.first_rows.tolist()
            step.batch.decoding = [
                (sequence, proposal and _fill_in(proposal, pass_tokens, row))
                for (sequence, proposal), row in zip(step.batch.decoding, first_rows, strict=False)
            ]

    def decide(self, step: EngineStep) -> None:
        launch: _Launch = step.launch
        requests = launch.requests
        first_rows = requests.first_rows.tolist()
        decoding = step.batch.decoding
        taps = self._round.host_taps
        workers = step.list_asked_workers()
        end_rows = (requests.first_rows + 1 + requests.depths).tolist()
        step.outcomes = [
            PendingCommit(sequence, proposal, taps[first_row:end_row], worker=workers.get(sequence.slot))
            for (sequence, proposal), first_row, end_row in zip(decoding, first_rows, end_rows, strict=False)
        ]
        step.outcomes += [PendingCommit(sequence, None, None) for sequence, _ in requests.sampling[len(decoding) :]]
        for outcome, path, row, verdict in zip(step.outcomes, requests.paths, first_rows, launch.verdicts, strict=True):
            accepted, token, status = verdict
            try:
                if path is SamplerPath.HOST:
                    outcome.settle(*self._judge_on_host(outcome, row))
                elif status == Status.OK:
                    outcome.settle(accepted, token)
                else:
                    outcome.error = launch.mask_errors.get(row) or self._explain(outcome.sequence, status)
            except REQUEST_ERRORS as error:
                outcome.error = error
            except torch.OutOfMemoryError:
                outcome.error = MemoryError(scoring.OUT_OF_VRAM)
            self._follow_outcome(outcome, is_noted=launch.is_noted)
        with torch.inference_mode():
            scoring.score_outcomes(step, requests, self._round, self._sampler)
            if step.batch.prefilling:
                scoring.score_prompts(step, self._round, self._sampler)

    def _follow_outcome(self, outcome: PendingCommit, *, is_noted: bool) -> None:
        """Note how much of what the device has written for the request stays valid."""
        sequence = outcome.sequence
        if self._proposer is not None and outcome.proposal is not None and not outcome.proposal.from_lookup:
            # The last draft was no input of the drafter.
            kept_drafts = min(outcome.accepted, len(outcome.proposal.tokens) - 1)
            self._proposer.keep(sequence.slot, len(sequence.tokens) + kept_drafts)
        if is_noted and outcome.replaced_token is None:
            self._requests.skip_counted(sequence.slot, outcome.accepted + 1)
        elif is_noted:  # the device has counted tokens that the text does not get
            self._requests.remove(sequence.slot)

    def _explain(self, sequence: Sequence, status: int) -> Exception:
        return self._sampler.make_error(sequence.slot, status, len(sequence.tokens) - sequence.prompt_length)

    def _judge_on_host(self, outcome: PendingCommit, first_row: int) -> tuple[int, int]:
        sequence = outcome.sequence
        proposal = outcome.proposal
        depth = len(proposal.tokens) if proposal else 0
        if proposal is not None and not proposal.rows and sequence.lane is Lane.RATIO:  # it was drawn on the device
            proposal = Proposal(proposal.tokens, self._sampler.read_proposal_rows(sequence.slot, depth))
        logits = self._round.logits[first_row : first_row + 1 + depth].cpu().numpy()
        return judge(sequence, logits, proposal, self._method)


def _cut_to_rows(batch: ForwardBatch, max_rows: int) -> None:
    """Cut the proposals to an equal share of `max_rows`. A worker's were planned for an earlier step's requests."""
    max_depth = (max_rows - len(batch.completing())) // max(1, len(batch.decoding)) - 1
    for index, (sequence, proposal) in enumerate(batch.decoding):
        if proposal is not None and len(proposal.tokens) > max_depth:
            batch.decoding[index] = sequence, proposal.cut(max_depth) if max_depth else None


def _fill_in(proposal: Proposal, pass_tokens: list[int], anchor_index: int) -> Proposal:
    """Return the proposal with the drafts that were drawn for it, if it was pending. Their q stays on the device."""
    if not proposal.is_pending:
        return proposal
    return Proposal(pass_tokens[anchor_index + 1 : anchor_index + 1 + len(proposal.tokens)], ())
