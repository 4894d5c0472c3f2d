"""Estimates a training run's time, memory and disk space from the models' shapes and the device's measured rates.

A run has two phases. In *writing*, the target generates answers in batches of `rows`, and its *taps* are stored: the
hidden states of the layers that the drafter reads. In *training*, the drafter learns from *blocks*, each of which is
the drafts after one position. The small factors in the memory formulas are bytes per number, times the number of
tensors of that shape that are alive at once.

The VRAM estimate is tested against the peak on the mock CUDA device. The times have not been compared with a real
GPU's.
"""

import math
import timeit
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import torch
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import drafter_shapes
from dspark.models.config import DecoderConfig
from dspark.models.shapes import HEAD, target_shapes
from dspark.training import shortlist
from dspark.training.corpus import PREFILL_CHUNK_TOKENS, CorpusSettings
from dspark.training.first_weights import active_mlp_width
from dspark.training.shards import BEST, SCALE_EVERY
from dspark.training.trainer import STEP_BLOCKS, STEP_SEQUENCES, TrainSettings

SHARE_OF_PEAK = 0.6
"""The share of a large matmul's FLOP rate that writing and training reach."""
COMPUTED_PER_ANSWER_TOKEN = 1.35
"""The tokens that the target computes for each answer token, including the model-written prompts."""
CONVERSATION_TOKENS = 500
"""The assumed length of a prompt with its answer."""
ANSWER_TOKENS = 200
"""The assumed length of an answer to a prompt of a file. It is not known before the target has written some."""
KV_CACHE_SHARE = 0.8
"""The share of the memory beside the target's weights that the KV cache may take."""
PROCESS_BYTES = 500e6
REMEDY = "give fewer --rows, --layers or --draft-vocab, a shorter --max-prompt or --max-answer, or --rounds 1"
LAYER_S = 22 * 8e-6
"""The host's time to launch one layer of the target on a GPU: about 22 kernels of 8 microseconds."""
TOKENS_PER_PROMPT = 80
"""The answer tokens for each prefill, which takes a forward pass of its own."""
STEP_TRAFFIC = 80
"""Bytes that a step reads and writes for each weight: bf16 copy, gradient, clipping, Adam and the average."""
HOST_BYTES_PER_S = 3e9
"""The rate at which the host moves taps between the corpus and the device."""
CUDA_PROCESS_BYTES = 2e9


@dataclass(frozen=True, slots=True)
class TrainingEstimate:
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


@dataclass(frozen=True, slots=True)
class MatmulSpeed:
    """A device's rate for matrix products, in fp32 on a CPU and bf16 on a GPU, and a GPU's memory bandwidth."""

    operations_per_s: float
    bytes_per_s: float = math.inf


def measured_speed(target: DecoderConfig, device: str) -> MatmulSpeed:
    """Time a matmul on the device. A GPU is timed on the target's MLP shape, and on a copy of its embedding's size."""

    def best_seconds(work: Callable[[], object]) -> float:
        wait: Callable[[], object] = (lambda: None) if device == "cpu" else (lambda: torch.cuda.synchronize(device))
        return min(timeit.repeat(lambda: (work(), wait()), setup=wait, repeat=5, number=1))

    if device == "cpu":
        square = torch.ones(768, 768)
        return MatmulSpeed(2 * len(square) ** 3 / best_seconds(lambda: square.mm(square)))
    rows, weight, embedding = (
        torch.ones(count, target.hidden_size, device=device, dtype=torch.bfloat16)
        for count in (4 * STEP_BLOCKS, active_mlp_width(target), target.vocab_size)
    )
    operations = 2 * len(rows) * weight.numel() / best_seconds(lambda: F.linear(rows, weight))
    return MatmulSpeed(operations, 2 * embedding.nbytes / best_seconds(embedding.neg_))


def _count(shapes: Mapping[str, tuple[int, ...]]) -> int:
    return sum(map(math.prod, shapes.values()))


def _state_bytes(target: DecoderConfig) -> int:
    """Return the size of one sequence's recurrent state."""
    return 4 * target.delta_net.slot_numbers if target.delta_net else 0


def _loaded_bytes(target: DecoderConfig, positions: int) -> int:
    """Return the bytes of the target's weights in bf16, and of a KV cache for `positions` tokens."""
    return 2 * _count(target_shapes(target)) + 4 * positions * target.position_numbers


@dataclass(frozen=True, slots=True)
class RemainingTrainingWork:
    """The work that a run has left: `tokens` to write in batches of `rows`, and `blocks` to train on.

    `length` is that of the longest conversation. With `in_turns`, the target stays loaded while the drafter trains.
    `old` is the previous target of a transferred drafter, which reads the corpus once. `window` is the drafter's
    context window. The prompts of a file have `prompt_tokens` on average, of which `shared_tokens` are computed once.
    """

    target: DecoderConfig
    drafter: DrafterConfig
    tokens: int
    blocks: int
    rows: int
    length: int
    in_turns: bool = False
    old: DecoderConfig | None = None
    window: int | None = None
    prompt_tokens: float = 0
    shared_tokens: float = 0

    @property
    def _context_tokens(self) -> int:
        """The longest context of a training block."""
        return min(self.length, self.window or self.length)

    @property
    def _computed_per_answer_token(self) -> float:
        """The positions that the target computes for each answer token."""
        return max(COMPUTED_PER_ANSWER_TOKEN, 1 + (self.prompt_tokens - self.shared_tokens) / ANSWER_TOKENS)

    @property
    def _stored_per_answer_token(self) -> float:
        """The positions whose taps are stored for each answer token."""
        return min(
            self._computed_per_answer_token, max(COMPUTED_PER_ANSWER_TOKEN, 1 + self._context_tokens / ANSWER_TOKENS)
        )

    def rows_that_fit(self, free_bytes: int, target_bytes: int | None = None, number_bytes: int = 2) -> int:
        """Return `rows`, or fewer if the KV cache of so many of the longest conversations would not fit.

        `target_bytes` is the size of the loaded target, by default in bf16. The cache has `number_bytes` a number.
        """
        weight_bytes = _loaded_bytes(self.target, 0) if target_bytes is None else target_bytes
        row_bytes = 2 * number_bytes * self.length * self.target.position_numbers + _state_bytes(self.target)
        if not self.tokens or free_bytes <= weight_bytes:  # fewer rows would not help
            return self.rows
        return max(1, min(self.rows, int(KV_CACHE_SHARE * (free_bytes - weight_bytes) / row_bytes)))

    def gpu_memory(self, *, surely: bool = False) -> int:
        """Return the peak VRAM in bytes for the longest conversations, or with `surely` without any activations."""
        d = self.drafter
        writing = self.gpu_writing_memory(surely=surely)
        # A trained weight has a gradient, two moments and an average.
        frozen = (d.vocab_size + d.draft_vocab_size) * d.hidden_size
        # All are FP32.
        training = 4 * (5 * self._trained_parameters() + frozen)
        if not surely:
            training += self._step_bytes()
        fitting = 0
        if self.old is not None:
            sums = 4 * d.tap_width * (d.tap_width + 2 * d.hidden_size + 2 * self.length)
            fitting = _loaded_bytes(self.old, self.length)
            if not surely:
                fitting += sums + self._prompt_bytes(self.old, self.length)
        return max(writing + training, writing + fitting) if self.in_turns else max(writing, training, fitting)

    def gpu_writing_memory(self, *, surely: bool = False) -> int:
        prefill_bytes = self._prompt_bytes(self.target, min(self.length, PREFILL_CHUNK_TOKENS))
        activations = 0 if surely else max(prefill_bytes, 18 * self.rows * self.target.vocab_size)
        tables = 0 if surely else 8 * self.target.head_dim * self.length  # of the rotation
        states = self.rows * _state_bytes(self.target)
        return _loaded_bytes(self.target, self.rows * self.length) + states + activations + tables if self.tokens else 0

    def _trained_parameters(self) -> int:
        return _count({name: shape for name, shape in drafter_shapes(self.drafter).items() if name != HEAD})

    def _prompt_bytes(self, t: DecoderConfig, chunk_tokens: int) -> int:
        """Return the activation memory of a prefill's last chunk: MLP, residual stream, taps and mask."""
        row = 10 * active_mlp_width(t) + 16 * t.hidden_size + 4 * self.drafter.tap_width
        return chunk_tokens * (row + self.length * (4 + 2 * t.heads // t.kv_heads))

    def _step_bytes(self) -> int:
        """What a step keeps for its backward pass, and the largest temporaries."""
        d = self.drafter
        queries = d.heads * d.head_dim
        keys = d.kv_heads * d.head_dim
        scores = 4 * d.heads * (self._context_tokens + d.block_size)
        layer = 14 * d.intermediate_size + 28 * d.hidden_size + 24 * queries + 24 * keys + scores
        row = d.layers * layer + 5 * scores // 2 + 16 * d.draft_vocab_size + 40 * BEST
        context = 10 * d.tap_width + 16 * d.hidden_size + d.layers * (4 * d.hidden_size + 28 * keys)
        context_rows = STEP_SEQUENCES * self._context_tokens
        return STEP_BLOCKS * d.block_size * row + context_rows * context + 2 * _count(drafter_shapes(d))

    def _arithmetic_s(self, speed: MatmulSpeed, context_rows: int) -> tuple[float, float]:
        """Return the compute time of writing and of training.

        `context_rows` is the number of context tokens in a step. With 0, their cost is counted with the blocks.
        """
        d = self.drafter
        rate = speed.operations_per_s * SHARE_OF_PEAK
        # The Markov head's embedding is a lookup, and the output heads compute only the tokens that `shortlist`
        # samples.
        listed = replace(d, draft_vocab_size=min(d.draft_vocab_size, shortlist.SIZE))
        of_blocks = _count(drafter_shapes(listed)) - d.vocab_size * d.markov_rank
        of_context = d.hidden_size * (d.tap_width + 2 * d.layers * d.kv_heads * d.head_dim)
        of_blocks -= d.hidden_size * d.tap_width if context_rows else 0
        mean_rows = sum(TrainSettings(steps=40).rows(step, d.block_size) for step in range(40)) / 40
        training = 6 * self.blocks * (mean_rows * of_blocks + context_rows * of_context / STEP_BLOCKS)
        return self.tokens * self._computed_per_answer_token * 2 * _count(
            target_shapes(self.target)
        ) / rate, training / rate

    def _disk_bytes(self) -> float:
        kept = self._stored_per_answer_token * self.drafter.tap_width * (1 + 2 / SCALE_EVERY) + 6 * BEST
        return self.tokens * kept + (34 * _count(drafter_shapes(self.drafter)) if self.blocks else 0)

    def on_cpu(self, speed: MatmulSpeed, target_bytes: int) -> TrainingEstimate:
        """Estimate a run on a CPU, where the loaded target takes `target_bytes`."""
        t = self.target
        d = self.drafter
        conversation = max(CONVERSATION_TOKENS, self.prompt_tokens + ANSWER_TOKENS)
        tapped = min(conversation, self._context_tokens + ANSWER_TOKENS)
        row_bytes = 4 * conversation * t.position_numbers + 2 * tapped * d.tap_width + _state_bytes(t)
        writing = target_bytes + self.rows * row_bytes if self.tokens else 0
        # A row keeps tensors as wide as the head, and as each MLP.
        step = STEP_BLOCKS * d.block_size * (6 * d.draft_vocab_size + 10 * d.layers * d.intermediate_size)
        training = 4 * (5 * _count(drafter_shapes(d)) + t.vocab_size * t.hidden_size + step)
        memory = writing + training if self.in_turns else max(writing, training)
        return TrainingEstimate(*self._arithmetic_s(speed, 0), PROCESS_BYTES + memory, self._disk_bytes())

    def on_gpu(self, speed: MatmulSpeed) -> TrainingEstimate:
        t = self.target
        d = self.drafter
        context_rows = STEP_SEQUENCES * CONVERSATION_TOKENS
        writing_s, training_s = self._arithmetic_s(speed, context_rows)
        # With few rows a pass waits for the weights or for the host, whichever is slower, and not for arithmetic.
        passes = self.tokens * (COMPUTED_PER_ANSWER_TOKEN / self.rows + 1 / TOKENS_PER_PROMPT)
        pass_s = max(_loaded_bytes(t, self.rows * CONVERSATION_TOKENS) / speed.bytes_per_s, t.layers * LAYER_S)
        traffic_s = (
            STEP_TRAFFIC * self._trained_parameters() / speed.bytes_per_s
            + context_rows * d.tap_width / HOST_BYTES_PER_S
        )
        shards_s = (
            self.tokens * self._stored_per_answer_token * 10 * d.tap_width / HOST_BYTES_PER_S
        )  # the host rounds the taps to 8 bits
        # The first weights are made on the host, and the state and the taps of a shard pass through it to the disk.
        shard = 4 * (self.rows + CorpusSettings(()).sequences_per_shard) * CONVERSATION_TOKENS * d.tap_width
        on_host = max(
            8 * self._trained_parameters() + 12 * d.vocab_size * d.hidden_size, 16 * self._trained_parameters(), shard
        )
        return TrainingEstimate(
            writing_s=max(passes * pass_s, writing_s) + shards_s,
            training_s=training_s + self.blocks / STEP_BLOCKS * traffic_s,
            memory_bytes=PROCESS_BYTES + CUDA_PROCESS_BYTES + on_host,
            disk_bytes=self._disk_bytes(),
            gpu_bytes=self.gpu_memory(),
        )
