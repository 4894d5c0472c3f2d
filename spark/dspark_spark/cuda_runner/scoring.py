"""Reads the logprobs that requests ask for from the GPU: of the tokens that a step will commit, and of prompts.

Both use the same kernels, so an answer's raw logprobs equal those of scoring it as a prompt. `engine.scoring` says
what processed logprobs are.
"""

from itertools import islice
from typing import cast

import torch

from dspark.sampling.logprobs import LogprobReader, TokenLogprob
from dspark.sampling.on_device.sampler import DeviceSampler
from dspark.sampling.processors import LogitsError
from dspark_spark.cuda_runner.device_round import DeviceRound
from dspark_spark.cuda_runner.sampled_requests import StepRequests
from dspark_spark.engine.scoring import list_committed_tokens, needs_processing, read_processed_logprobs
from dspark_spark.engine.step import EngineStep, PendingCommit

type _ScoredRows = tuple[PendingCommit, range]
"""An outcome, and the rows of logits from which its tokens were sampled."""

_NOT_FINITE = "the target's logits are not finite"
OUT_OF_VRAM = "the GPU ran out of memory for this request's logits: the server needs a lower --gpu-memory-utilization"


def score_outcomes(step: EngineStep, requests: StepRequests, round_: DeviceRound, sampler: DeviceSampler) -> None:
    """Fill in the logprobs of the step's outcomes, which are those of the `requests`."""
    raw: list[_ScoredRows] = []
    processed: list[_ScoredRows] = []
    try:
        for outcome, path, first_row in zip(step.outcomes, requests.paths, requests.first_rows.tolist(), strict=True):
            if not _awaits_logprobs(outcome):
                continue
            rows = range(first_row, first_row + outcome.accepted + 1)
            if not needs_processing(outcome.sequence):
                raw.append((outcome, rows))
            elif sampler.processes_logits(path):
                processed.append((outcome, rows))
            else:
                _score_on_host(outcome, round_.logits[rows.start : rows.stop])
        _score_on_device(raw, round_.logits, sampler)
        if processed:
            all_rows = [row for _, rows in processed for row in rows]
            slots = [outcome.sequence.slot for outcome, rows in processed for _ in rows]
            _score_on_device(processed, sampler.process_logits(round_.logits, all_rows, slots), sampler)
    except torch.OutOfMemoryError:
        for outcome in filter(_awaits_logprobs, step.outcomes):
            outcome.error = MemoryError(OUT_OF_VRAM)


def _awaits_logprobs(outcome: PendingCommit) -> bool:
    return outcome.sequence.request.params.logprobs is not None and outcome.error is None and not outcome.logprobs


def _score_on_device(scored: list[_ScoredRows], logits: torch.Tensor, sampler: DeviceSampler) -> None:
    """Fill in the logprobs of these outcomes from their rows of `logits`, with one wait for the device."""
    queries = []
    for outcome, rows in scored:
        params = outcome.sequence.request.params
        for row, token in zip(rows, list_committed_tokens(outcome), strict=True):
            queries.append((row, token, params.logprobs, params.logprob_token_ids))
    if not queries:
        return
    logprobs = iter(sampler.read_logprobs(logits, *zip(*queries, strict=True)))
    for outcome, rows in scored:
        request_logprobs = tuple(islice(logprobs, len(rows)))
        if None in request_logprobs:
            outcome.error = LogitsError(_NOT_FINITE)
        else:
            outcome.logprobs = cast(tuple[TokenLogprob, ...], request_logprobs)


def _score_on_host(outcome: PendingCommit, logits: torch.Tensor) -> None:
    """Fill in the processed logprobs of a request whose distributions the CPU's sampler has made."""
    reader = LogprobReader(logits.shape[1])
    tokens = list_committed_tokens(outcome)
    try:
        outcome.logprobs = read_processed_logprobs(reader, outcome.sequence, logits.cpu().numpy(), tokens)
    except LogitsError as error:
        outcome.error = error


def score_prompts(step: EngineStep, round_: DeviceRound, sampler: DeviceSampler) -> None:
    """Fill in the logprobs of the prompt chunks that want them. The chunks are short, which bounds their logits."""
    for sequence, token_indices in step.batch.scored():
        start = sequence.computed
        count = len(token_indices)
        next_tokens = sequence.request.prompt_ids[start + 1 : start + 1 + count]
        top_count = sequence.request.params.prompt_logprobs or 0
        try:
            indices = torch.arange(token_indices.start, token_indices.stop, device=round_.logits.device)
            logits = round_.compute_logits(indices)
            logprobs = sampler.read_logprobs(logits, range(count), next_tokens, [top_count] * count, [()] * count)
        except torch.OutOfMemoryError:
            step.fail_request(sequence, MemoryError(OUT_OF_VRAM))
            continue
        if None in logprobs:
            step.fail_request(sequence, LogitsError(_NOT_FINITE))
        else:
            sequence.prompt_logprobs[start:] = cast(list[TokenLogprob], logprobs)
