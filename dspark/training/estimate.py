"""Estimates a training run's time, memory and disk space from the models' shapes and the device's measured rates.

A run has two phases. In *writing*, the target generates answers in batches of `rows`, and its taps are stored. In
*training*, the drafter learns from *blocks*, each of which is the drafts after one position. The small factors in the
memory formulas are bytes per number, times the number of tensors of that shape that are alive at once.

The VRAM estimate is tested against the peak on the mock CUDA device. The times have not been compared with a real
GPU's.
"""

import math
import timeit
from collections.abc import Callable, Mapping
from copy import replace
from dataclasses import dataclass

import torch
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import drafter_shapes
from dspark.models.config import DecoderConfig
from dspark.models.shapes import HEAD, target_shapes
from dspark.training import shortlist
from dspark.training.corpus import PREFILL_CHUNK_TOKENS, CorpusSettings
from dspark.training.first_weights import active_mlp_width
from dspark.training.shards import BEST, VALUES_PER_SCALE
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
LAYER_LAUNCH_S = 22 * 8e-6
"""The host's time to launch one layer of the target on a GPU: about 22 kernels of 8 microseconds."""
TOKENS_PER_PROMPT = 80
"""The answer tokens for each prefill, which takes a forward pass of its own."""
STEP_BYTES_PER_WEIGHT = 80
"""Bytes that a step reads and writes for each weight: bf16 copy, gradient, clipping, Adam and the average."""
HOST_BYTES_PER_S = 3e9
"""The rate at which the host moves taps between the corpus and the device."""
CUDA_PROCESS_BYTES = 2e9


@dataclass(frozen=True, slots=True)
class TrainingEstimate:
    """The predicted time of a run's two phases, its peak RAM, its further disk space, and its peak VRAM."""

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
    """Format a duration in minutes, or from two hours on in hours."""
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


def _parameters(shapes: Mapping[str, tuple[int, ...]]) -> int:
    return sum(map(math.prod, shapes.values()))


def _state_bytes(target: DecoderConfig) -> int:
    """Return the size of one sequence's recurrent state."""
    return 4 * target.delta_net.slot_numbers if target.delta_net else 0


def _loaded_bytes(target: DecoderConfig, positions: int) -> int:
    """Return the bytes of the target's weights in bf16, and of a KV cache for `positions` tokens."""
    return 2 * _parameters(target_shapes(target)) + 4 * positions * target.key_elements_per_token


@dataclass(frozen=True, slots=True)
class RemainingTrainingWork:
    """The work that a run has left: `tokens` to write in batches of `rows`, and `blocks` to train on.

    `length` is the longest conversation's tokens, and `window` the drafter's context window. `old_target` is the
    previous target of a transferred drafter, which reads the corpus once (`transfer.py`). The prompts of a file have
    `prompt_tokens` on average, of which `shared_tokens` are computed only once.
    """

    target: DecoderConfig
    drafter: DrafterConfig
    tokens: int
    blocks: int
    rows: int
    length: int
    target_stays_loaded: bool = False
    old_target: DecoderConfig | None = None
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
        row_bytes = 2 * number_bytes * self.length * self.target.key_elements_per_token + _state_bytes(self.target)
        if not self.tokens or free_bytes <= weight_bytes:  # fewer rows would not help
            return self.rows
        return max(1, min(self.rows, int(KV_CACHE_SHARE * (free_bytes - weight_bytes) / row_bytes)))

    def gpu_memory(self, *, lower_bound: bool = False) -> int:
        """Return the peak VRAM in bytes for the longest conversations, or with `lower_bound` a lower bound on it."""
        drafter = self.drafter
        writing_bytes = self.gpu_writing_memory(lower_bound=lower_bound)
        frozen_parameters = (drafter.vocab_size + drafter.draft_vocab_size) * drafter.hidden_size
        # A trained weight has a gradient, two moments and an average. All are FP32.
        training_bytes = 4 * (5 * self._trained_parameters() + frozen_parameters)
        if not lower_bound:
            training_bytes += self._step_bytes()
        fitting_bytes = 0
        if self.old_target is not None:
            sum_bytes = 4 * drafter.tap_width * (drafter.tap_width + 2 * drafter.hidden_size + 2 * self.length)
            fitting_bytes = _loaded_bytes(self.old_target, self.length)
            if not lower_bound:
                fitting_bytes += sum_bytes + self._prefill_activation_bytes(self.old_target, self.length)
        if self.target_stays_loaded:
            return writing_bytes + max(training_bytes, fitting_bytes)
        return max(writing_bytes, training_bytes, fitting_bytes)

    def gpu_writing_memory(self, *, lower_bound: bool = False) -> int:
        """Return the writing phase's peak VRAM in bytes, or with `lower_bound` only its weights and caches."""
        if not self.tokens:
            return 0
        prefill_bytes = self._prefill_activation_bytes(self.target, min(self.length, PREFILL_CHUNK_TOKENS))
        activation_bytes = 0 if lower_bound else max(prefill_bytes, 18 * self.rows * self.target.vocab_size)
        rope_bytes = 0 if lower_bound else 8 * self.target.head_dim * self.length  # RoPE's sines and cosines
        state_bytes = self.rows * _state_bytes(self.target)
        return _loaded_bytes(self.target, self.rows * self.length) + state_bytes + activation_bytes + rope_bytes

    def _trained_parameters(self) -> int:
        return _parameters({name: shape for name, shape in drafter_shapes(self.drafter).items() if name != HEAD})

    def _prefill_activation_bytes(self, model: DecoderConfig, chunk_tokens: int) -> int:
        """Return the activation memory of a prefill's last chunk: MLP, residual stream, taps and mask."""
        bytes_per_token = 10 * active_mlp_width(model) + 16 * model.hidden_size + 4 * self.drafter.tap_width
        return chunk_tokens * (bytes_per_token + self.length * (4 + 2 * model.heads // model.kv_heads))

    def _step_bytes(self) -> int:
        """Return the bytes that a training step keeps for its backward pass, plus its largest temporaries."""
        drafter = self.drafter
        query_width = drafter.heads * drafter.head_dim
        key_width = drafter.kv_heads * drafter.head_dim
        score_bytes = 4 * drafter.heads * (self._context_tokens + drafter.block_size)
        layer_bytes = (
            14 * drafter.intermediate_size + 28 * drafter.hidden_size + 24 * query_width + 24 * key_width + score_bytes
        )
        draft_bytes = drafter.layers * layer_bytes + 5 * score_bytes // 2 + 16 * drafter.draft_vocab_size + 40 * BEST
        context_token_bytes = (
            10 * drafter.tap_width
            + 16 * drafter.hidden_size
            + drafter.layers * (4 * drafter.hidden_size + 28 * key_width)
        )
        context_rows = STEP_SEQUENCES * self._context_tokens
        return (
            STEP_BLOCKS * drafter.block_size * draft_bytes
            + context_rows * context_token_bytes
            + 2 * _parameters(drafter_shapes(drafter))
        )

    def _arithmetic_s(self, speed: MatmulSpeed, context_rows: int) -> tuple[float, float]:
        """Return the compute time of writing and of training.

        `context_rows` is the number of context tokens in a step. With 0, their cost is counted with the blocks.
        """
        drafter = self.drafter
        rate = speed.operations_per_s * SHARE_OF_PEAK
        # The Markov head's embedding is only a lookup, and the output heads compute only `shortlist.SIZE` tokens.
        shortlisted_drafter = replace(drafter, draft_vocab_size=min(drafter.draft_vocab_size, shortlist.SIZE))
        block_parameters = _parameters(drafter_shapes(shortlisted_drafter)) - drafter.vocab_size * drafter.markov_rank
        context_parameters = drafter.hidden_size * (
            drafter.tap_width + 2 * drafter.layers * drafter.kv_heads * drafter.head_dim
        )
        block_parameters -= drafter.hidden_size * drafter.tap_width if context_rows else 0
        mean_rows = sum(TrainSettings(steps=40).rows(step, drafter.block_size) for step in range(40)) / 40
        training_operations = (
            6 * self.blocks * (mean_rows * block_parameters + context_rows * context_parameters / STEP_BLOCKS)
        )
        writing_operations = self.tokens * self._computed_per_answer_token * 2 * _parameters(target_shapes(self.target))
        return writing_operations / rate, training_operations / rate

    def _disk_bytes(self) -> float:
        bytes_per_token = self._stored_per_answer_token * self.drafter.tap_width * (1 + 2 / VALUES_PER_SCALE) + 6 * BEST
        return self.tokens * bytes_per_token + (34 * _parameters(drafter_shapes(self.drafter)) if self.blocks else 0)

    def on_cpu(self, speed: MatmulSpeed, target_bytes: int) -> TrainingEstimate:
        """Estimate a run on a CPU, where the loaded target takes `target_bytes`."""
        target = self.target
        drafter = self.drafter
        conversation_tokens = max(CONVERSATION_TOKENS, self.prompt_tokens + ANSWER_TOKENS)
        tapped_tokens = min(conversation_tokens, self._context_tokens + ANSWER_TOKENS)
        row_bytes = (
            4 * conversation_tokens * target.key_elements_per_token
            + 2 * tapped_tokens * drafter.tap_width
            + _state_bytes(target)
        )
        writing_bytes = target_bytes + self.rows * row_bytes if self.tokens else 0
        # A row keeps tensors as wide as the head, and as each MLP.
        step_numbers = (
            STEP_BLOCKS
            * drafter.block_size
            * (6 * drafter.draft_vocab_size + 10 * drafter.layers * drafter.intermediate_size)
        )
        training_bytes = 4 * (
            5 * _parameters(drafter_shapes(drafter)) + target.vocab_size * target.hidden_size + step_numbers
        )
        peak_bytes = writing_bytes + training_bytes if self.target_stays_loaded else max(writing_bytes, training_bytes)
        return TrainingEstimate(*self._arithmetic_s(speed, 0), PROCESS_BYTES + peak_bytes, self._disk_bytes())

    def on_gpu(self, speed: MatmulSpeed) -> TrainingEstimate:
        """Estimate a run on a GPU of this speed."""
        target = self.target
        drafter = self.drafter
        context_rows = STEP_SEQUENCES * CONVERSATION_TOKENS
        writing_s, training_s = self._arithmetic_s(speed, context_rows)
        # With few rows a pass waits for the weights or for the host, whichever is slower, and not for arithmetic.
        passes = self.tokens * (COMPUTED_PER_ANSWER_TOKEN / self.rows + 1 / TOKENS_PER_PROMPT)
        pass_s = max(
            _loaded_bytes(target, self.rows * CONVERSATION_TOKENS) / speed.bytes_per_s, target.layers * LAYER_LAUNCH_S
        )
        traffic_s = (
            STEP_BYTES_PER_WEIGHT * self._trained_parameters() / speed.bytes_per_s
            + context_rows * drafter.tap_width / HOST_BYTES_PER_S
        )
        # The host rounds the taps to 8 bits.
        shards_s = self.tokens * self._stored_per_answer_token * 10 * drafter.tap_width / HOST_BYTES_PER_S
        # The first weights are made on the host, and the state and the taps of a shard pass through it to the disk.
        shard_bytes = 4 * (self.rows + CorpusSettings(()).sequences_per_shard) * CONVERSATION_TOKENS * drafter.tap_width
        host_bytes = max(
            8 * self._trained_parameters() + 12 * drafter.vocab_size * drafter.hidden_size,
            16 * self._trained_parameters(),
            shard_bytes,
        )
        return TrainingEstimate(
            writing_s=max(passes * pass_s, writing_s) + shards_s,
            training_s=training_s + self.blocks / STEP_BLOCKS * traffic_s,
            memory_bytes=PROCESS_BYTES + CUDA_PROCESS_BYTES + host_bytes,
            disk_bytes=self._disk_bytes(),
            gpu_bytes=self.gpu_memory(),
        )
