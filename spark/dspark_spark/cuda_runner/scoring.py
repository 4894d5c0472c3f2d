"""Reads the logprobs that requests ask for from the GPU: of the tokens that a step will commit, and of prompts.

Both use the same kernels, so an answer's logprobs equal those of scoring it as a prompt.
"""

from collections import abc
from itertools import islice
from typing import cast

import torch

from dspark.sampling.logprobs import TokenLogprob
from dspark.sampling.on_device.sampler import DeviceSampler
from dspark.sampling.processors import LogitsError
from dspark_spark.cuda_runner.device_round import DeviceRound
from dspark_spark.engine.step import EngineStep

_NOT_FINITE = "the target's logits are not finite"
OUT_OF_VRAM = "the GPU ran out of memory for this request's logits: the server needs a lower --gpu-memory-utilization"


def score_outcomes(
    step: EngineStep, first_rows: abc.Sequence[int], round_: DeviceRound, sampler: DeviceSampler
) -> None:
    """Fill in the logprobs of the step's outcomes, each of which has its logits from a first row on."""
    scored = []
    queries = []
    for outcome, first_row in zip(step.outcomes, first_rows, strict=True):
        params = outcome.sequence.request.params
        if params.logprobs is not None and outcome.error is None:
            scored.append(outcome)
            drafts = outcome.proposal.tokens[: outcome.accepted] if outcome.proposal else []
            for row, token in enumerate([*drafts, outcome.token], start=first_row):
                queries.append((row, token, params.logprobs, params.logprob_token_ids))
    if not queries:
        return
    try:
        logprobs = iter(sampler.read_logprobs(round_.logits, *zip(*queries, strict=True)))
    except torch.OutOfMemoryError:
        for outcome in scored:
            outcome.error = MemoryError(OUT_OF_VRAM)
        return
    for outcome in scored:
        request_logprobs = tuple(islice(logprobs, outcome.accepted + 1))
        if None in request_logprobs:
            outcome.error = LogitsError(_NOT_FINITE)
        else:
            outcome.logprobs = cast(tuple[TokenLogprob, ...], request_logprobs)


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
