"""What a training will take, said before it starts: operations counted from the shapes, over this machine's rate."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, replace

import torch

from dspark.models.config import DecoderConfig
from dspark.models.drafters.drafter_config import DrafterConfig
from dspark.models.shapes import drafter_shapes, target_shapes
from dspark.training import shortlist
from dspark.training.shards import BEST, SCALE_EVERY
from dspark.training.trainer import STEP_BLOCKS, TrainSettings

SHARE_OF_PEAK = 0.6
"""What writing and training reach of the rate of one large product."""
FED = 1.35
"""Positions per answer token, with instructions and given texts."""
CONVERSATION = 500
PROCESS_BYTES = 500e6


@dataclass(frozen=True, slots=True)
class Estimate:
    writing_s: float
    training_s: float
    memory_bytes: float
    disk_bytes: float
    gpu_bytes: float = 0

    def __str__(self) -> str:
        gpu = f"{self.gpu_bytes / 1e9:.1f} GB on the GPU, " if self.gpu_bytes else ""
        return (
            f"estimate: {duration(self.writing_s)} of writing, {duration(self.training_s)} of training, {gpu}"
            f"{self.memory_bytes / 1e9:.1f} GB of memory, {self.disk_bytes / 1e9:.1f} GB more on disk"
        )


def duration(seconds: float) -> str:
    return f"{math.ceil(seconds / 60)} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def operations_per_second() -> float:
    """The best of a few products in fp32, on the threads that the training has."""
    square, best = torch.ones(768, 768), math.inf
    for _ in range(5):
        started = time.perf_counter()
        square.mm(square)
        best = min(best, time.perf_counter() - started)
    return 2 * len(square) ** 3 / best


def block_rows(drafter: DrafterConfig) -> float:
    """Rows of a block that are trained, in the mean over a run."""
    return sum(TrainSettings(steps=40).rows(step, drafter.block_size) for step in range(40)) / 40


def multiplied_weights(drafter: DrafterConfig) -> int:
    """Those that a step multiplies with: it looks rows of W1 up, and needs only the shortlist's rows of the heads."""
    listed = replace(drafter, draft_vocab_size=min(drafter.draft_vocab_size, shortlist.SIZE))
    return sum(map(math.prod, drafter_shapes(listed).values())) - drafter.vocab_size * drafter.markov_rank


def disk_bytes(drafter: DrafterConfig, tokens: int, blocks: int) -> float:
    kept = FED * drafter.tap_width * (1 + 2 / SCALE_EVERY) + 6 * BEST
    return tokens * kept + (34 * sum(map(math.prod, drafter_shapes(drafter).values())) if blocks else 0)


def estimate(
    target: DecoderConfig,
    drafter: DrafterConfig,
    *,
    tokens: int,
    blocks: int,
    rows: int,
    in_turns: bool,
    target_bytes: int,
    rate: float,
) -> Estimate:
    """tokens, blocks: still to do. in_turns: the target stays loaded while the drafter trains.

    target_bytes: of the loaded target. rate: `operations_per_second`.
    """
    target_weights = sum(map(math.prod, target_shapes(target).values()))
    drafter_weights = sum(map(math.prod, drafter_shapes(drafter).values()))
    keys_and_values = 4 * target.layers * target.kv_heads * target.head_dim
    writing = target_bytes + rows * CONVERSATION * (keys_and_values + 2 * drafter.tap_width) if tokens else 0
    # A weight has a gradient, two moments and an average; a row keeps tensors as wide as the head, and as each MLP.
    row = 6 * drafter.draft_vocab_size + 10 * drafter.layers * drafter.intermediate_size
    embedding = target.vocab_size * target.hidden_size
    training = 4 * (5 * drafter_weights + embedding + STEP_BLOCKS * drafter.block_size * row)
    return Estimate(
        writing_s=tokens * FED * 2 * target_weights / (rate * SHARE_OF_PEAK),
        training_s=blocks * block_rows(drafter) * 6 * multiplied_weights(drafter) / (rate * SHARE_OF_PEAK),
        memory_bytes=PROCESS_BYTES + (writing + training if in_turns else max(writing, training)),
        disk_bytes=disk_bytes(drafter, tokens, blocks),
    )
