"""The gated delta rule, the linear attention of Gated DeltaNet layers (Yang et al., 2412.06464), on torch in fp32.

For each token, the state S [key_dim, value_dim] of a head decays to S' = exp(decay) S. It then becomes S' + k u^T, with
the correction u = rate (v - S'^T k). The output is the new state's transpose times q.

`stepwise` follows that recurrence, which suits decoding. `chunked` is the paper's parallel form, which suits prefill.
"""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

CHUNK = 64


class DeltaRuleRows(NamedTuple):
    """The inputs of the delta rule, each [sequences, heads, tokens, width].

    `decay`, which is a logarithm, and `rate`, which is the paper's beta, have the width 1.
    """

    q: Tensor
    k: Tensor
    v: Tensor
    decay: Tensor
    rate: Tensor

    def cut(self, begin: int, end: int) -> DeltaRuleRows:
        return DeltaRuleRows(*(part[:, :, begin:end] for part in self))


def stepwise(state: Tensor, rows: DeltaRuleRows) -> Tensor:
    """Return the outputs of one sequence, and update its state [1, heads, key_dim, value_dim] in place.

    Each token runs separately, so the result is batch-invariant. The bits of torch's matmuls depend on how their
    inputs are aligned, so q and k are copied.
    """
    head_states = state[0]
    outputs = []
    parts = rows.q, rows.k, rows.v, rows.decay.clone().exp_(), rows.rate
    for q, k, v, state_decay, rate in zip(*(torch.split(part[0], 1, 1) for part in parts), strict=True):
        key = k.clone(memory_format=torch.contiguous_format)
        head_states.mul_(state_decay)
        head_states.add_(key.mT * ((v - key @ head_states) * rate))
        outputs.append(q.clone(memory_format=torch.contiguous_format) @ head_states)
    return torch.cat(outputs, 1)[None]


def chunked(state: Tensor, rows: DeltaRuleRows, absorb_mask: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """Return the outputs and the new states. Only the state update is sequential from chunk to chunk.

    `absorb_mask` [sequences, 1, tokens, 1] is 1 for the tokens that the new states absorb. It is 0 for later tokens,
    which must be among the last `CHUNK`.
    """
    token_count = rows.q.shape[2]
    chunk_tokens = min(token_count, CHUNK)

    def in_chunks(part: Tensor) -> Tensor:
        """Reshape the tokens into chunks. The padding of zeros changes no state, and goes before the first token."""
        if padding := -token_count % chunk_tokens:
            part = F.pad(part, (0, 0, padding, 0))
        return torch.unflatten(part, 2, (-1, chunk_tokens))

    q, k, v, decay, rate = map(in_chunks, rows)
    log_decay = decay.cumsum(3)
    decay_from_start = log_decay.exp()
    pair_decay = (log_decay - log_decay.mT).tril_().exp_().tril_()
    # Each correction depends on the earlier ones of its chunk, which is a triangular system. Its solution gives the
    # corrections as `from_values - from_state @ state`, for whatever state the chunk starts with.
    system = (k @ k.mT) * pair_decay * rate
    right_sides = torch.cat([v, k * decay_from_start], -1) * rate
    solved = torch.linalg.solve_triangular(system, right_sides, upper=False, unitriangular=True)
    from_values, from_state = torch.split(solved, [v.shape[-1], k.shape[-1]], -1)
    scores = (q @ k.mT) * pair_decay
    q = q * decay_from_start
    if absorb_mask is not None:
        absorb_mask = in_chunks(absorb_mask)
        log_decay = (decay * absorb_mask).cumsum(3)
        k = k * absorb_mask
    state_decay = log_decay[:, :, :, -1:].exp()
    k = k * (log_decay[:, :, :, -1:] - log_decay).exp_()
    outputs = []
    for chunk in range(q.shape[2]):
        corrections = from_values[:, :, chunk] - from_state[:, :, chunk] @ state
        outputs.append(q[:, :, chunk] @ state + scores[:, :, chunk] @ corrections)
        state = state * state_decay[:, :, chunk] + k[:, :, chunk].mT @ corrections
    if len(outputs) == 1:
        return outputs[0], state
    return torch.cat(outputs, 2)[:, :, -token_count:], state
