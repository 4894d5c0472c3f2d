"""Measures a drafter's acceptance rate on held-out answers under teacher forcing, on the same positions at every call.

The result has these keys:

- `accept_t1[j]`: the mean acceptance of a block's draft j, given that all earlier drafts were accepted, on answers that
  were sampled at a temperature above 0.
- `accept_t0[j]`: the same on greedy answers, where the draft's argmax must equal the target's token.
- `tokens_per_step_t1` and `tokens_per_step_t0`: the mean acceptance length, including the target's own token.
- `calibration`: the drafter's mean confidence and the mean acceptance in ten bins, whose sizes are `counts`.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from dspark.training.dataset import TrainingBatch, make_batch
from dspark.training.losses import TeacherLabels, block_losses
from dspark.training.shards import ShardSequence

MAX_SEQUENCES = 144
BATCH_SEQUENCES = 12
ANCHORS = 32
"""The number of blocks that are sampled from each sequence."""


@torch.no_grad()
def evaluate(
    held_out: Sequence[ShardSequence],
    block_size: int,
    run_drafter: Callable[[TrainingBatch], tuple[Tensor, Tensor | None, TeacherLabels]],
    device: torch.device | str = "cpu",
) -> dict[str, Any]:
    """Return the held-out figures.

    `block_size` is the number of drafts in a block. `run_drafter` runs the drafter on a batch, and returns its logits
    [blocks, drafts, draft vocabulary], its confidence logits [blocks, drafts], and the labels.
    """
    generator = torch.Generator().manual_seed(1234)
    tallies = {"t1": torch.zeros(2, block_size), "t0": torch.zeros(2, block_size)}
    bins = torch.zeros(3, 10)  # for each bin: the number of drafts, their summed confidence and their summed acceptance
    for start in range(0, min(len(held_out), MAX_SEQUENCES), BATCH_SEQUENCES):
        batch = make_batch(held_out[start : start + BATCH_SEQUENCES], ANCHORS, block_size, generator, device)
        logits, confidence, teacher_labels = run_drafter(batch)
        acceptance = block_losses(logits, confidence, teacher_labels).acceptance.cpu()
        hits = (logits.argmax(dim=-1) == teacher_labels.labels).float().cpu()
        valid = teacher_labels.valid.cpu()
        greedy = teacher_labels.greedy.cpu()
        tallies["t1"] += _reached_and_accepted(acceptance[~greedy], valid[~greedy])
        tallies["t0"] += _reached_and_accepted(hits[greedy], valid[greedy])
        if confidence is not None:
            confidences = confidence.sigmoid().cpu()[valid]
            figures = torch.stack([torch.ones_like(confidences), confidences, acceptance[valid]])
            bins.index_add_(1, (confidences * 10).long().clamp(max=9), figures)
    result: dict[str, Any] = {"calibration": (bins[1:] / bins[0].clamp(min=1)).tolist(), "counts": bins[0].tolist()}
    for mode, (reached, accepted) in tallies.items():
        conditional_acceptance = accepted / reached.clamp(min=1e-9)
        result[f"accept_{mode}"] = [round(float(x), 4) for x in conditional_acceptance]
        result[f"tokens_per_step_{mode}"] = round(1 + float(conditional_acceptance.cumprod(0).sum()), 4)
    return result


def _reached_and_accepted(probability: Tensor, valid: Tensor) -> Tensor:
    """Return [2, drafts]: how many blocks are expected to reach each draft, and in how many it is accepted."""
    valid_probability = probability * valid
    survival = torch.cat([torch.ones(len(valid_probability), 1), valid_probability.cumprod(1)[:, :-1]], dim=1) * valid
    return torch.stack([survival.sum(0), (survival * valid_probability).sum(0)])
