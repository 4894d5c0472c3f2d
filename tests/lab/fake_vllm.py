"""Requests and batches as vLLM hands them to a speculator, for measuring and testing the plugin without vLLM."""

from collections.abc import Sequence
from types import SimpleNamespace

import numpy as np
import torch

PADDING = 3
"""The number of padding tokens after the last request, as under CUDA graphs."""


def request_data(
    name: str, tokens: Sequence[int], temperature: float = 0.0, max_tokens: int = 2**30, seed: int | None = None
) -> SimpleNamespace:
    """A `NewRequestData`."""
    return SimpleNamespace(
        req_id=name,
        prefill_token_ids=list(tokens),
        prompt_len=len(tokens),
        sampling_params=SimpleNamespace(temperature=temperature, max_tokens=max_tokens, seed=seed),
        num_computed_tokens=0,
        block_ids=([],),
        lora_request=None,
        prompt_embeds=None,
        mm_features=[],
    )


def input_batch(
    scheduled: Sequence[tuple[int, int, Sequence[int]]], device: str = "cpu", prompts: Sequence[int] | None = None
) -> SimpleNamespace:
    """Return an `InputBatch` of each request's slot, first position and tokens. `prompts` has the prompt lengths."""
    lengths = np.array(prompts or [0] * len(scheduled), np.int32)
    computed = np.minimum(lengths, [first for _, first, _ in scheduled])
    slots = np.array([slot for slot, _, _ in scheduled], np.int32)
    starts = np.cumsum([0, *(len(tokens) for _, _, tokens in scheduled)], dtype=np.int32)
    positions = [first + i for _, first, tokens in scheduled for i in range(len(tokens))]
    ids = [token for _, _, tokens in scheduled for token in tokens]
    return SimpleNamespace(
        num_reqs=len(scheduled),
        idx_mapping_np=slots,
        idx_mapping=torch.from_numpy(slots).to(device),
        query_start_loc_np=starts,
        query_start_loc=torch.tensor(starts, device=device),
        prefill_len_np=lengths,
        num_computed_prefill_tokens_np=computed,
        has_prefill=bool((computed < lengths).any()),
        positions=torch.tensor(positions + [0] * PADDING, device=device),
        input_ids=torch.tensor(ids + [0] * PADDING, dtype=torch.int32, device=device),
    )
