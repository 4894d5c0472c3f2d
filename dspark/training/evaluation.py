"""Held-out acceptance under teacher forcing, on the same blocks at every call.

accept_t1[j] is the mean acceptance at place j given that all earlier ones were accepted (weighted by their survival),
on answers sampled at T > 0. accept_t0[j] is the same for argmax hits on greedy answers. tokens_per_step is 1 and the
sum of the survivals. `calibration` pairs mean confidence with mean acceptance in ten bins.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from dspark.training.dataset import TrainingBatch, make_batch
from dspark.training.losses import TeacherLabels, block_losses
from dspark.training.shards import ShardSequence

MAX_SEQUENCES = 144
AT_ONCE = 12
ANCHORS = 32


@torch.no_grad()
def evaluate(
    held_out: Sequence[ShardSequence],
    block: int,
    drafted: Callable[[TrainingBatch], tuple[Tensor, Tensor | None, TeacherLabels]],
    device: torch.device | str = "cpu",
) -> dict[str, Any]:
    """Return the held-out figures.

    `drafted` gives a batch's logits [N, B, Vd], its confidence logits [N, B], and the training targets.
    """
    generator = torch.Generator().manual_seed(1234)
    tallies = {"t1": torch.zeros(2, block), "t0": torch.zeros(2, block)}
    bins = torch.zeros(3, 10)
    for start in range(0, min(len(held_out), MAX_SEQUENCES), AT_ONCE):
        batch = make_batch(held_out[start : start + AT_ONCE], ANCHORS, block, generator, device)
        logits, confidence, teaching = drafted(batch)
        acceptance = block_losses(logits, confidence, teaching).acceptance.cpu()
        hits = (logits.argmax(dim=-1) == teaching.labels).float().cpu()
        valid = teaching.valid.cpu()
        greedy = teaching.greedy.cpu()
        tallies["t1"] += _reached_and_accepted(acceptance[~greedy], valid[~greedy])
        tallies["t0"] += _reached_and_accepted(hits[greedy], valid[greedy])
        if confidence is not None:
            confidences = confidence.sigmoid().cpu()[valid]
            figures = torch.stack([torch.ones_like(confidences), confidences, acceptance[valid]])
            bins.index_add_(1, (confidences * 10).long().clamp(max=9), figures)
    result: dict[str, Any] = {"calibration": (bins[1:] / bins[0].clamp(min=1)).tolist(), "counts": bins[0].tolist()}
    for mode, (reached, accepted) in tallies.items():
        conditional = accepted / reached.clamp(min=1e-9)
        result[f"accept_{mode}"] = [round(float(x), 4) for x in conditional]
        result[f"tokens_per_step_{mode}"] = round(1 + float(conditional.cumprod(0).sum()), 4)
    return result


def _reached_and_accepted(probability: Tensor, valid: Tensor) -> Tensor:
    kept = probability * valid
    survival = torch.cat([torch.ones(len(kept), 1), kept.cumprod(1)[:, :-1]], dim=1) * valid
    return torch.stack([survival.sum(0), (survival * kept).sum(0)])
