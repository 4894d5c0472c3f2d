"""The gated delta rule, token by token and in chunks (Yang et al., Gated Delta Networks, 2412.06464). All is in fp32.

For each token, the state S [key_dim, value_dim] of a head becomes S' = exp(decay) S, then S' + k u^T with the
correction u = rate (v - S'^T k), and the output is what that gives for q.
"""

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

CHUNK = 64


class DeltaRuleRows(NamedTuple):
    """Each [texts, heads, rows, size]; the size of `decay`, which is a logarithm, and of `rate` is 1."""

    q: Tensor
    k: Tensor
    v: Tensor
    decay: Tensor
    rate: Tensor

    def cut(self, begin: int, end: int) -> DeltaRuleRows:
        return DeltaRuleRows(*(part[:, :, begin:end] for part in self))


def stepwise(state: Tensor, rows: DeltaRuleRows) -> Tensor:
    """Return the outputs of one sequence, and update its state [1, heads, key_dim, value_dim] in place.

    A token makes the same calls in any batch, and gets the same bits. The bits of torch's products depend on how their
    inputs are aligned, so those are copied out.
    """
    head_states = state[0]
    outputs = []
    parts = rows.q, rows.k, rows.v, rows.decay.clone().exp_(), rows.rate
    for q, k, v, kept, rate in zip(*(torch.split(part[0], 1, 1) for part in parts), strict=True):
        key = k.clone(memory_format=torch.contiguous_format)
        head_states.mul_(kept)
        head_states.add_(key.mT * ((v - key @ head_states) * rate))
        outputs.append(q.clone(memory_format=torch.contiguous_format) @ head_states)
    return torch.cat(outputs, 1)[None]


def chunked(state: Tensor, rows: DeltaRuleRows, taken: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """Return the outputs and the new states. Only the states go from chunk to chunk, and the rest is done at once.

    `taken` [sequences, 1, tokens, 1] is 1 for the tokens that the new states absorb. It is 0 for the later ones, which
    must be among the last `CHUNK`.
    """
    count = rows.q.shape[2]
    size = min(count, CHUNK)

    def in_chunks(part: Tensor) -> Tensor:
        """Rows of zeros leave a state as it is. They go first, so that the last chunk is full."""
        return torch.unflatten(F.pad(part, (0, 0, -count % size, 0)) if count % size else part, 2, (-1, size))

    q, k, v, decay, rate = map(in_chunks, rows)
    so_far = decay.cumsum(3)
    since_start = so_far.exp()
    between = (so_far - so_far.mT).tril_().exp_().tril_()
    # Each correction depends on those before it. Solved for all rows, they are `alone - recalled @ state`.
    system = (k @ k.mT) * between * rate
    sides = torch.cat([v, k * since_start], -1) * rate
    solved = torch.linalg.solve_triangular(system, sides, upper=False, unitriangular=True)
    alone, recalled = torch.split(solved, [v.shape[-1], k.shape[-1]], -1)
    scores = (q @ k.mT) * between
    q = q * since_start
    if taken is not None:
        taken = in_chunks(taken)
        so_far = (decay * taken).cumsum(3)
        k = k * taken
    kept = so_far[:, :, :, -1:].exp()
    k = k * (so_far[:, :, :, -1:] - so_far).exp_()
    outputs = []
    for chunk in range(q.shape[2]):
        corrections = alone[:, :, chunk] - recalled[:, :, chunk] @ state
        outputs.append(q[:, :, chunk] @ state + scores[:, :, chunk] @ corrections)
        state = state * kept[:, :, chunk] + k[:, :, chunk].mT @ corrections
    return (outputs[0] if len(outputs) == 1 else torch.cat(outputs, 2)[:, :, -count:]), state
