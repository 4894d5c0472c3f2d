"""What a training on a GPU will take: bytes and operations counted from the shapes, over the card's measured rates.

The memory is tested against the peak on the stand-in for CUDA. The times have not been compared with a card's.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch
from torch.nn import functional as F

from dspark.models.config import DecoderConfig
from dspark.models.drafters.drafter_config import DrafterConfig
from dspark.models.shapes import HEAD, drafter_shapes, target_shapes
from dspark.training.corpus import CorpusSettings
from dspark.training.estimate import (
    CONVERSATION,
    FED,
    PROCESS_BYTES,
    SHARE_OF_PEAK,
    Estimate,
    block_rows,
    disk_bytes,
    multiplied_weights,
)
from dspark.training.shards import BEST
from dspark.training.trainer import STEP_BLOCKS, STEP_SEQUENCES

REMEDY = "give fewer --rows, --layers or --draft-vocab, a shorter --max-prompt, or --rounds 1"
LAYER_S = 22 * 8e-6
"""What the host takes to launch one layer of the target."""
TOKENS_PER_PROMPT = 80
"""Answer tokens for each prompt that is read in a pass of its own."""
STEP_TRAFFIC = 80
"""Bytes that a step reads and writes for each weight: bf16 copy, gradient, clipping, Adam and the average."""
HOST_BYTES_PER_S = 3e9
"""At which the host moves taps between the corpus and the device."""
CUDA_PROCESS_BYTES = 2e9


@dataclass(frozen=True, slots=True)
class Speed:
    """Of products in bf16, and of the card's memory."""

    operations_per_s: float
    bytes_per_s: float


def measured_speed(target: DecoderConfig, device: str) -> Speed:
    """On one matrix of the target's MLP, and on a tensor as large as its embedding."""

    def best_seconds(work: Callable[[], object]) -> float:
        times = []
        for _ in range(5):
            torch.cuda.synchronize(device)
            started = time.perf_counter()
            work()
            torch.cuda.synchronize(device)
            times.append(time.perf_counter() - started)
        return min(times)

    rows, weight, embedding = (
        torch.ones(count, target.hidden_size, device=device, dtype=torch.bfloat16)
        for count in (4 * STEP_BLOCKS, target.intermediate_size, target.vocab_size)
    )
    operations = 2 * len(rows) * weight.numel() / best_seconds(lambda: F.linear(rows, weight))
    return Speed(operations, 2 * embedding.nbytes / best_seconds(embedding.neg_))


def _count(shapes: Mapping[str, tuple[int, ...]]) -> int:
    return sum(map(math.prod, shapes.values()))


def _loaded(target: DecoderConfig, positions: int) -> int:
    """Bytes of a target in bf16, with the keys and values of so many positions."""
    return 2 * _count(target_shapes(target)) + 4 * positions * target.layers * target.kv_heads * target.head_dim


@dataclass(frozen=True, slots=True)
class GpuJob:
    """tokens, blocks: still to do. length: of the longest conversation. in_turns: the target stays loaded while the
    drafter trains. old: the target of a drafter that is moved, which reads the corpus once.
    """

    target: DecoderConfig
    drafter: DrafterConfig
    tokens: int
    blocks: int
    rows: int
    length: int
    in_turns: bool = False
    old: DecoderConfig | None = None

    def memory(self, *, surely: bool = False) -> int:
        """The peak in bytes if conversations are as long as they may be. surely: without any activations."""
        d, passing, writing = self.drafter, not surely, self.writing_memory(surely=surely)
        # A trained weight has a gradient, two moments and an average.
        frozen = (d.vocab_size + d.draft_vocab_size) * d.hidden_size
        training = 4 * (5 * self._trained() + frozen) + passing * self._step_bytes()
        fitting = 0
        if self.old is not None:
            sums = 4 * d.tap_width * (d.tap_width + 2 * d.hidden_size + 2 * self.length)
            fitting = _loaded(self.old, self.length) + passing * (sums + self._prompt_bytes(self.old))
        return max(writing + training, writing + fitting) if self.in_turns else max(writing, training, fitting)

    def writing_memory(self, *, surely: bool = False) -> int:
        passing = 0 if surely else max(self._prompt_bytes(self.target), 18 * self.rows * self.target.vocab_size)
        tables = 0 if surely else 8 * self.target.head_dim * min(self.target.max_context, 4096)  # of the rotation
        return _loaded(self.target, self.rows * self.length) + passing + tables if self.tokens else 0

    def _trained(self) -> int:
        return _count({name: shape for name, shape in drafter_shapes(self.drafter).items() if name != HEAD})

    def _prompt_bytes(self, t: DecoderConfig) -> int:
        """Of the pass over the longest prompt: MLP, stream and taps, and the mask."""
        row = 10 * t.intermediate_size + 16 * t.hidden_size + 4 * self.drafter.tap_width
        return self.length * (row + self.length * (4 + 2 * t.heads // t.kv_heads))

    def _step_bytes(self) -> int:
        """What a step keeps for its backward pass, and the largest temporaries."""
        d = self.drafter
        queries, keys = d.heads * d.head_dim, d.kv_heads * d.head_dim
        scores = 4 * d.heads * (self.length + d.block_size)
        layer = 14 * d.intermediate_size + 28 * d.hidden_size + 24 * queries + 24 * keys + scores
        row = d.layers * layer + 5 * scores // 2 + 16 * d.draft_vocab_size + 40 * BEST
        context = 10 * d.tap_width + 16 * d.hidden_size + d.layers * (4 * d.hidden_size + 28 * keys)
        return STEP_BLOCKS * d.block_size * row + STEP_SEQUENCES * self.length * context + 2 * _count(drafter_shapes(d))

    def estimate(self, speed: Speed) -> Estimate:
        t, d, rate = self.target, self.drafter, speed.operations_per_s * SHARE_OF_PEAK
        weights, embedding = _count(target_shapes(t)), d.vocab_size * d.hidden_size
        # With few rows a pass waits for the weights or for the host, whichever is slower, and not for arithmetic.
        passes = self.tokens * (FED / self.rows + 1 / TOKENS_PER_PROMPT)
        pass_s = max(_loaded(t, self.rows * CONVERSATION) / speed.bytes_per_s, t.layers * LAYER_S)
        of_context = d.hidden_size * (d.tap_width + 2 * d.layers * d.kv_heads * d.head_dim)
        of_blocks = multiplied_weights(d) - d.hidden_size * d.tap_width
        context_rows = STEP_SEQUENCES * CONVERSATION
        step_s = 6 * (STEP_BLOCKS * block_rows(d) * of_blocks + context_rows * of_context) / rate
        step_s += STEP_TRAFFIC * self._trained() / speed.bytes_per_s + context_rows * d.tap_width / HOST_BYTES_PER_S
        shards_s = self.tokens * FED * 10 * d.tap_width / HOST_BYTES_PER_S  # the host rounds the taps to 8 bits
        # The first weights are made on the host, and the state and the taps of a shard pass through it to the disk.
        shard = 4 * (self.rows + CorpusSettings(()).sequences_per_shard) * CONVERSATION * d.tap_width
        on_host = max(8 * self._trained() + 12 * embedding, 16 * self._trained(), shard)
        return Estimate(
            writing_s=max(passes * pass_s, self.tokens * FED * 2 * weights / rate) + shards_s,
            training_s=self.blocks / STEP_BLOCKS * step_s,
            memory_bytes=PROCESS_BYTES + CUDA_PROCESS_BYTES + on_host,
            disk_bytes=disk_bytes(d, self.tokens, self.blocks),
            gpu_bytes=self.memory(),
        )
