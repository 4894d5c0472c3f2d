"""Compares the sampler's kernels with the reference, as the engine does at its first start on a kind of GPU.

The inputs are fixed. None of their decisions lies so near a boundary that FP32 and FP64 could decide it differently.
"""

from typing import Literal

import numpy as np
import torch
from msgspec import Struct

from dspark.sampling.logit_edits import LogitEdits, first_state
from dspark.sampling.on_device.sampler import DeviceSampler
from dspark.sampling.on_device.sizes import BLOCK_SIZE
from dspark.sampling.processors import SamplingPolicy
from dspark_proto import Lane

_VOCAB_SIZE = 2 * BLOCK_SIZE + 77
_DEPTH = 2
_SEED = 19
"""This seed makes the standard and the block rule give different verdicts, with bonuses and corrections."""
_LOGPROB_TOLERANCE = 1e-4
_EDITS = LogitEdits({3: 9.0}, 0.5, 0.25, 1.5, min_tokens=2, ending_ids=(5,), bad_words=((7,), (3, 9)))
_REQUESTS = (
    (SamplingPolicy(0.0), Lane.GREEDY, LogitEdits()),
    (SamplingPolicy(0.9, min_p=0.001), Lane.MATCH, _EDITS),
    (SamplingPolicy(1.0), Lane.RATIO, LogitEdits()),
    (SamplingPolicy(1.2, top_k=40, top_p=0.9), Lane.RATIO, _EDITS),
    (SamplingPolicy(1.1, top_p=0.95), Lane.RATIO, LogitEdits()),
)


class _Results(Struct, frozen=True):
    drafts: list[list[int]]
    verdicts: list[list[int]]
    ranked_ids: list[list[int]]
    logprobs: list[float]


def check_kernels(device: torch.device | str) -> str | None:
    """Return how the kernels differ from the reference on a few rows, or None if they agree."""
    methods: tuple[Literal["standard", "block"], ...] = "standard", "block"
    for method in methods:
        found = _run_round(device, method, uses_kernels=True)
        wanted = _run_round(device, method, uses_kernels=False)
        for name in "drafts", "verdicts", "ranked_ids":
            if getattr(found, name) != getattr(wanted, name):
                return f"the sampler's kernels give the {name} {getattr(found, name)}, not {getattr(wanted, name)}"
        if not np.allclose(found.logprobs, wanted.logprobs, rtol=0, atol=_LOGPROB_TOLERANCE):
            return f"the sampler's kernels give the logprobs {found.logprobs}, not {wanted.logprobs}"
    return None


def _run_round(device: torch.device | str, method: Literal["standard", "block"], *, uses_kernels: bool) -> _Results:
    count = len(_REQUESTS)
    row_count = count * (1 + _DEPTH)
    sampler = DeviceSampler(count, _VOCAB_SIZE, row_count, _DEPTH, device, method=method, uses_kernels=uses_kernels)
    states = [first_state(edits, (3, 4), _VOCAB_SIZE) for _, _, edits in _REQUESTS]
    for slot, (policy, lane, _) in enumerate(_REQUESTS):
        sampler.set_request(slot, policy, lane, _SEED - slot, policy.temperature, states[slot])
    slots = np.arange(count)
    ones = np.ones(count, np.int64)
    first_rows = slots * (1 + _DEPTH)
    described = sampler.describe(slots, ones, 10 + slots, _DEPTH * ones, first_rows, 0 * ones, ones == 0, count)
    records = torch.tensor(described, device=device)

    generator = np.random.RandomState(_SEED)  # unlike that of `Generator`, its stream is the same in every release
    logits = 3 * generator.standard_normal((count, 1 + _DEPTH, _VOCAB_SIZE))
    draft_logits = torch.tensor(logits + 1.5 * generator.standard_normal(logits.shape), device=device).float()
    drafts = [sampler.draw_drafts(draft_logits[:, index], None, records, index) for index in range(_DEPTH)]
    row_tokens = torch.stack([torch.zeros_like(drafts[0]), *drafts], dim=1)
    drafts_by_slot = row_tokens[:, 1:].tolist()
    sampler.set_masks(
        [(int(first_rows[slot]), state, drafts_by_slot[slot]) for slot, state in enumerate(states) if state]
    )

    rows = torch.tensor(logits.reshape(row_count, _VOCAB_SIZE), device=device).float()
    sampler.verify(rows, row_tokens.flatten(), torch.tensor(slots.repeat(1 + _DEPTH), device=device), records)
    found = [result for result in sampler.read_logprobs(rows, [0, 4], [1, 2], [3, 0], [(), (8, 9)]) if result]
    return _Results(
        drafts_by_slot,
        sampler.verdicts.tolist(),
        [[result.rank, *(token for token, _ in result.top)] for result in found],
        [logprob for result in found for _, logprob in ((result.token_id, result.logprob), *result.top)],
    )
