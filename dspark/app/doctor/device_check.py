"""Compares a CUDA GPU's results with the CPU's on tiny random models, for `dspark doctor --device cuda`.

`checks.list_torch_checks` lists the checks. Each returns a summary for the user, or raises `MismatchError`.
Models run in fp32, where two devices agree closely enough to give the same tokens, and in bf16, as they are served.
A `Segment(slot, start, tokens)` is one request's part of a forward pass.
"""

import itertools
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from dspark.app.doctor.checks import MismatchError
from dspark.app.doctor.drafted_rounds import DraftedRounds, distance
from dspark.drafters.kind import LoadSettings
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.register import kind_of
from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.attention import lay_out
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.ragged_attention import RaggedAttention
from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark.models.segments import Segment
from dspark.random_models import random_v4, tiny_experts
from dspark.random_models.tiny_pair import write_drafter, write_noisy_copy, write_target, write_target_with_mtp_head
from dspark.sampling import device_rows
from dspark.sampling.dyadic import draw, sparse_row
from dspark.sampling.row import MASS
from dspark.targets.loading import load_for_serving
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark_workers.device_chain import DeviceSampler

FP32_TOLERANCE = 1e-3
"""The tolerance in fp32, which is needed because another device, or padding, changes the order of the sums."""
BF16_TOLERANCE = 0.1
"""The tolerance in bf16, relative to the norm of the logits."""
PROMPTS = ([100, 7, 31], [*range(20, 60)], [5], [*range(200, 212)])
VOCAB_SIZE = 151_936
GENERATED_TOKENS = 24
DEPTH = 5
"""The number of draft tokens in a round."""
ATTENTION_SHAPES: tuple[dict[str, Any], ...] = (
    {"heads": 8, "kv_heads": 2, "head_size": 128, "window": 0, "has_sinks": False},  # as in Qwen3
    {"heads": 8, "kv_heads": 1, "head_size": 64, "window": 300, "has_sinks": True},  # as in gpt-oss
    {"heads": 2, "kv_heads": 1, "head_size": 512, "window": 0, "has_sinks": False},  # as in Gemma 4
)
ATTENTION_BATCHES = (
    (Segment(2, 1100, [0]), Segment(0, 0, [0])),
    (Segment(1, 20, [0] * 40), Segment(2, 900, [0] * (DEPTH + 1)), Segment(0, 310, [0] * 2)),
)
"""One batch of decode tokens, and one batch that mixes a prefill with drafts to verify."""


def check_greedy_text(device: str) -> str:
    """Check that a tiny target decodes the same greedy text on `device` as on the CPU."""
    with _tiny_target() as target:
        return compare_greedy_text(target, device)


def check_dspark_drafter(device: str) -> str:
    """Check that a tiny DSpark drafter drafts the same on `device` as on the CPU."""
    with _tiny_target() as target:
        return compare_drafts(target, write_drafter(target.with_name("dspark"), target), device)


def check_draft_model(device: str) -> str:
    """Check that a tiny draft model drafts the same on `device` as on the CPU."""
    with _tiny_target() as target:
        return compare_drafts(target, write_noisy_copy(target.with_name("sibling"), target), device)


def check_mtp_head(device: str) -> str:
    """Check that a tiny MTP head drafts the same on `device` as on the CPU."""
    with _tiny_target(write_target_with_mtp_head) as target:
        return compare_drafts(target, Path(mtp.head_location(str(target))), device)


def check_deepseek_drafter(device: str) -> str:
    """Check that the built-in drafter of a tiny DeepSeek-V4 drafts the same on `device` as on the CPU."""

    def write(folder: Path) -> None:
        # Rounding the drafter's keys to FP8 would magnify a last-bit difference between the devices.
        random_v4.write(folder, {**random_v4.SMALL, "dspark_round_keys": False}, log=lambda line: None)

    with _tiny_target(write) as target:
        return compare_drafts(target, target, device)


@contextmanager
def _tiny_target(write: Callable[[Path], object] = write_target) -> Iterator[Path]:
    """Provide a random target in a temporary folder, where a drafter may be written beside it."""
    # Windows cannot delete a file that is still mapped.
    with tempfile.TemporaryDirectory(prefix="dspark-doctor-", ignore_cleanup_errors=True) as folder:
        target = Path(folder, "target")
        write(target)
        yield target


def check_draft_distributions(device: str) -> str:
    """Check that `device` makes the same rows from logits as the CPU, and draws the same tokens from them.

    A row is one position's draft distribution, as integer *counts* that sum to `MASS`.
    """
    random = np.random.default_rng(0)
    compared_counts = 0
    # Row i keeps its `entries[i]` likeliest tokens, and `entries[i]` is at most `width`.
    for width, row_count in ((64, 8), (256, 8), (VOCAB_SIZE, 2)):
        logits = np.round(16 * random.standard_normal((row_count, VOCAB_SIZE), np.float32)) / 4  # with many ties
        temperatures = random.uniform(0.2, 1.5, row_count)
        random_draws = random.integers(0, MASS, row_count)
        entries = np.append(random.integers(1, width, row_count - 1), width)
        device_logits, device_temperatures, device_entries, device_draws = (
            torch.tensor(array, device=device) for array in (logits, temperatures, entries, random_draws)
        )
        sparse_rows = device_rows.top_k_rows(device_logits, device_temperatures, device_entries, width)
        token_ids, counts, drawn_tokens = (
            tensor.cpu().numpy() for tensor in (*sparse_rows, device_rows.draw(*sparse_rows, device_draws))
        )
        for row_index, is_nonzero in enumerate(counts > 0):
            row = sparse_row(logits[row_index], None, float(temperatures[row_index]), int(entries[row_index]))
            has_same_ids = np.array_equal(token_ids[row_index][is_nonzero], row.ids)
            is_same_row = has_same_ids and np.array_equal(counts[row_index][is_nonzero], row.counts)
            if not is_same_row or drawn_tokens[row_index] != draw(row, int(random_draws[row_index])):
                raise MismatchError(
                    f"a row of {entries[row_index]} entries has other counts or another draw than the CPU's"
                )
            compared_counts += len(row)
    return f"{compared_counts:,} counts match the CPU's"


def check_attention(device: str) -> str:
    """Check attention over contexts so long that the kernel splits their keys, as flash-decoding does."""
    split_notes = set()
    precisions = ((torch.float32, FP32_TOLERANCE), (torch.bfloat16, BF16_TOLERANCE))
    for head_shape, (dtype, tolerance) in itertools.product(ATTENTION_SHAPES, precisions):
        error, unsplit_reason = attention_error(device, dtype, **head_shape)
        if not error < tolerance:
            raise MismatchError(f"heads of {head_shape['head_size']} in {dtype} differ from the CPU's by {error:.1%}")
        split_notes.add(f"the keys are not split, because {unsplit_reason}" if unsplit_reason else "the keys are split")
    return f"{len(ATTENTION_SHAPES)} shapes of heads give the CPU's results; {'; '.join(sorted(split_notes))}"


@torch.inference_mode()
def attention_error(
    device: str, dtype: torch.dtype, heads: int, kv_heads: int, head_size: int, window: int, has_sinks: bool
) -> tuple[float, str | None]:
    """Return the largest relative error of a token's attention output, and why keys were not split, or else None."""
    # Attention does not use the vocabulary size, the hidden size or the intermediate size.
    one_layer = partial(DecoderConfig, vocab_size=1, hidden_size=1, intermediate_size=1, layers=1, rms_eps=1e-5)
    config = one_layer(
        heads=heads, kv_heads=kv_heads, head_dim=head_size, max_context=1104, tied_embeddings=True, windows=(window,)
    )
    cpu_cache = KVCache(config, slots=3, length=config.max_context, device=torch.device("cpu"), dtype=torch.float32)
    cache = KVCache(config, slots=3, length=config.max_context, device=torch.device(device), dtype=dtype)
    random = torch.Generator().manual_seed(0)
    token_errors = []
    staging = DeviceStaging(device, grows=True)
    for on_cpu, on_device in zip((*cpu_cache.keys, *cpu_cache.values), (*cache.keys, *cache.values), strict=True):
        on_device.copy_(on_cpu.normal_(generator=random))
    sinks = torch.linspace(0, 8, heads) if has_sinks else None
    for segments in ATTENTION_BATCHES:
        token_count = sum(len(segment.tokens) for segment in segments)
        q, k, v = (torch.randn(token_count, n, head_size, generator=random) for n in (heads, kv_heads, kv_heads))
        cpu_output = RaggedAttention(cpu_cache, segments)(0, q, (k, v), sinks)  # 0 is the layer
        layout = lay_out(cache, segments, None, staging)  # `new_indices` has each token's index on the GPU
        q, k, v = (tensor.to(device, dtype)[layout.new_indices.argsort()] for tensor in (q, k, v))
        device_output = layout.attention(0, q, (k, v), None if sinks is None else sinks.to(device))
        device_output = device_output[layout.new_indices].cpu()
        token_errors.append((device_output - cpu_output).norm(dim=1) / cpu_output.norm(dim=1))
    return float(torch.cat(token_errors).max()), cache.split_keys.unused_because


def check_experts(device: str) -> str:
    """Check that tiny MoE models give the CPU's logits."""
    return _compare_logits_with_cpu(device, tiny_experts.MODELS)


def check_recurrent_layers(device: str) -> str:
    """Check that a tiny model with recurrent layers gives the CPU's logits."""
    return _compare_logits_with_cpu(device, {"Qwen3.5": tiny_experts.LIKE_QWEN_3_5})


def _compare_logits_with_cpu(device: str, models: dict[str, DecoderConfig]) -> str:
    """Check that random models give the CPU's logits.

    In bf16 a token may be routed to other experts where two scores are close, so the median token is checked there.
    """
    for family, config in models.items():
        cpu_logits = _compute_random_model_logits(config, "cpu", torch.float32)
        checks = ((torch.float32, FP32_TOLERANCE, torch.max), (torch.bfloat16, BF16_TOLERANCE, torch.median))
        for dtype, tolerance, statistic in checks:
            device_logits = _compute_random_model_logits(config, device, dtype)
            error = statistic((device_logits - cpu_logits).norm(dim=1) / cpu_logits.norm(dim=1))
            if not error < tolerance:
                raise MismatchError(f"logits of a model like {family} in {dtype} differ from the CPU's by {error:.1%}")
    return f"models like {', '.join(models)} give the CPU's logits"


def _compute_random_model_logits(config: DecoderConfig, device: str, dtype: torch.dtype) -> torch.Tensor:
    """Return a random model's logits for two prompts, and then for a single token.

    That token replaces the first prompt's last two positions, as after rejected drafts, and leaves some experts unused.
    """
    model = TargetModel(config, tiny_experts.random_weights(config), device=device, dtype=dtype)
    cache = model.new_cache(slots=2, length=16)
    passes = ([Segment(1, 0, range(9), rollback_floor=6), Segment(0, 0, [50])], [Segment(1, 7, [70])])
    return torch.cat([model.forward(cache, segments).logits.float().cpu() for segments in passes])


def compare_greedy_text(target: Path, device: str) -> str:
    """Check that `device` gives the CPU's greedy text, both with one token per pass and with several."""
    texts = [list(prompt) for prompt in PROMPTS]
    cpu_logits = _decode_logits(target, "cpu", "fp32", texts, tokens_per_pass=1)
    for tokens_per_pass in (1, DEPTH + 1):
        device_logits = _decode_logits(target, device, "fp32", texts, tokens_per_pass)
        if not np.array_equal(device_logits.argmax(-1), cpu_logits.argmax(-1)):
            raise MismatchError(f"with {tokens_per_pass} tokens per request, the text differs from the CPU's")
    bf16_logits = _decode_logits(target, device, "bf16", texts, tokens_per_pass=DEPTH + 1)
    error = np.linalg.norm(bf16_logits - cpu_logits) / np.linalg.norm(cpu_logits)
    if not error < BF16_TOLERANCE:
        raise MismatchError(f"logits in bf16 differ from the CPU's by {error:.1%}")
    return f"{len(texts) * GENERATED_TOKENS} tokens match the CPU's; bf16 moves the logits by {error:.1%}"


def _decode_logits(target: Path, device: str, dtype: str, texts: list[list[int]], tokens_per_pass: int) -> np.ndarray:
    """Return the logits [texts, GENERATED_TOKENS, vocabulary] after the prompts, computed `tokens_per_pass` at a time.

    If `texts` lack the next token, it is chosen greedily and appended, so later calls read the same texts.
    """
    model, _ = load_for_serving(open_target(str(target)), device=device, dtype=dtype)
    cache = model.new_cache(slots=len(texts), length=128)
    pass_logits = []
    model.forward(cache, [Segment(slot, 0, prompt) for slot, prompt in enumerate(PROMPTS)], logit_rows=[0])
    for done_tokens in range(0, GENERATED_TOKENS, tokens_per_pass):
        starts = [len(prompt) - 1 + done_tokens for prompt in PROMPTS]
        segments = [
            Segment(slot, start, texts[slot][start : start + tokens_per_pass]) for slot, start in enumerate(starts)
        ]
        pass_logits.append(model.forward(cache, segments).logits.reshape(len(texts), tokens_per_pass, -1).copy())
        for text, start, logits in zip(texts, starts, pass_logits[-1], strict=True):
            if len(text) == start + tokens_per_pass:
                text.append(int(logits[-1].argmax()))
    return np.concatenate(pass_logits, axis=1)


def compare_drafts(target: Path, drafter: Path, device: str) -> str:
    """Check that a drafter's proposals equal the CPU's in fp32. In bf16, where they may differ, it only has to run."""
    outline = open_outline(str(target))  # the part of the target that a drafter needs
    drafter_kind = kind_of(str(drafter))
    spec = drafter_kind.read(str(drafter), outline.config)
    proposals_by_run = []
    graph_notes = set()
    for run_device, dtype in (("cpu", "fp32"), (device, "fp32"), (device, "bf16")):
        # No proposal (chain) ends early, since a CPU does that by another rule than a GPU, which runs all passes.
        settings = LoadSettings(run_device, dtype, slots=5, max_context=64, stop_below=0.0)
        drafting = DraftedRounds(drafter_kind.load(drafter, outline, settings), spec, settings)
        proposals_by_run.append(drafting.draft_random_batches(min(spec.max_depth, DEPTH), rounds=6))
        if run_device != "cpu":
            graph_notes.add(describe_graphs(drafting))
    cpu_proposals, device_proposals, _bf16_proposals = proposals_by_run
    error = max(distance(*pair) for pair in zip(cpu_proposals, device_proposals, strict=True))
    if not error < FP32_TOLERANCE:
        raise MismatchError(
            "other tokens than the CPU's" if error == 1 else f"draft distributions differ from the CPU's by {error:.1e}"
        )
    graph_summary = "; ".join(sorted(graph_notes))
    return f"{len(cpu_proposals)} chains match the CPU's, distributions within {error:.0e}; {graph_summary}"


def describe_graphs(drafting: DraftedRounds) -> str:
    """Say whether a drafter's rounds on a GPU run in CUDA graphs."""
    if not isinstance(drafting.sampler, DeviceSampler):
        return "the host draws the tokens"
    eager_reason = drafting.sampler.eager_reason
    return f"no CUDA graphs, because {eager_reason}" if eager_reason else "in CUDA graphs"
