"""Writes a random target with the sizes of a published model, and a random DSpark drafter for it.

It also measures the memory bandwidth, since a further process would take longer to import torch than to measure.
"""

import math
import time
from copy import replace

from dspark.bench.drafter_round import DSPARK_QWEN3_4B, make_random_weights
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import drafter_shapes
from dspark.random_models import random_gguf, tiny_vocabulary
from dspark.random_models.gguf_writer import stored_bytes
from dspark.random_models.published_sizes import NGRAM_TABLE, PublishedModelSizes
from tests.benchmarks.jobs.gpu import figures
from tests.benchmarks.jobs.gpu.catalogue import GpuJob
from tests.benchmarks.jobs.gpu.setting import DEFAULT_SIZES, Fields, GpuSetting

_MIX = "BF16"
"""The format of the weights. gpt-oss keeps its experts in MXFP4."""
_BF16_BYTES = 2
_STATE_BYTES = 4
_TINY_SIZES = {
    "block_count": 3,
    "embedding_length": 64,
    "feed_forward_length": 128,
    "attention.head_count": 2,
    "attention.head_count_kv": 1,
    "attention.key_length": 32,
    "attention.value_length": 32,
}
_TINY_VOCAB_SIZE = 2048
_COPIES = 10


def choose_sizes(setting: GpuSetting) -> tuple[PublishedModelSizes, DrafterConfig]:
    """Return the sizes of target and drafter. Unless in a trial, the drafter has five layers and seven drafts.

    Raises UserError for unknown sizes.
    """
    target = random_gguf.published_sizes_of(DEFAULT_SIZES if setting.is_trial else setting.sizes, layers=None)
    taps = tuple(
        layer * target.layers // DSPARK_QWEN3_4B.num_target_layers for layer in DSPARK_QWEN3_4B.target_layer_ids
    )
    drafter = replace(DSPARK_QWEN3_4B, target_layer_ids=taps, num_target_layers=target.layers)
    if setting.is_trial:
        target = replace(target, vocab=_TINY_VOCAB_SIZE, metadata={**target.metadata, **_TINY_SIZES})
        drafter = replace(drafter, layers=1, target_layer_ids=(0, 1), block_size=3, markov_rank=32, mask_token_id=299)
        drafter = replace(drafter, heads=2, kv_heads=1, head_dim=32)
    hidden_size = target.metadata["embedding_length"]
    return target, replace(
        drafter,
        hidden_size=hidden_size,
        intermediate_size=3 * hidden_size,
        vocab_size=target.vocab,
        draft_vocab_size=target.vocab,
        num_target_layers=target.layers,
    )


def count_read_bytes(job: GpuJob, setting: GpuSetting) -> int:
    """Return the bytes that a decoding step must move: weights, states, and the KV cache in the middle of the answer.

    Tokens are taken to choose their experts independently.
    """
    target, drafter = choose_sizes(setting)
    is_round = job.drafting.has_fixed_depth
    rows = job.streams * (1 + drafter.block_size if is_round else 1)
    context_tokens = job.prompt_tokens + job.answer_tokens // 2
    read_bytes = _count_target_weight_bytes(target, rows) + job.streams * _count_cache_bytes(target, context_tokens)
    if is_round:
        counts = {name: math.prod(shape) for name, shape in drafter_shapes(drafter).items()}
        del counts["markov_head.markov_w1.weight"]  # a table, like the embedding
        counts["markov_head.markov_w2.weight"] *= drafter.block_size  # each draft depends on the one before
        kv_numbers = job.streams * context_tokens * drafter.layers * 2 * drafter.kv_heads * drafter.head_dim
        read_bytes += _BF16_BYTES * (sum(counts.values()) + kv_numbers)
    return round(read_bytes)


def _count_target_weight_bytes(target: PublishedModelSizes, rows: int) -> float:
    formats = random_gguf.choose_tensor_formats(target, _MIX)
    chosen_share = target.metadata.get("expert_used_count", 1) / target.metadata.get("expert_count", 1)
    read_expert_share = 1 - (1 - chosen_share) ** rows
    unread_prefixes = (f"blk.{target.layers}.", NGRAM_TABLE, *(() if target.tied else ("token_embd.",)))
    return sum(
        stored_bytes(formats[name], shape) * (read_expert_share if "_exps" in name else 1)
        for name, shape in target.shapes().items()
        if not name.startswith(unread_prefixes)
    )


def _count_cache_bytes(target: PublishedModelSizes, context_tokens: int) -> int:
    """Return one request's KV entries, as if no layer had a window, and its states, which are also written."""
    cache_bytes = 0
    for name, shape in target.shapes().items():
        if name.startswith(f"blk.{target.layers}."):  # the MTP head
            continue
        if name.endswith("attn_k.weight"):
            cache_bytes += 2 * _BF16_BYTES * context_tokens * shape[0]
        elif name.endswith("ssm_out.weight"):
            cache_bytes += 2 * _STATE_BYTES * target.metadata["ssm.state_size"] * shape[1]
    return cache_bytes


def prepare(fields: Fields) -> str:
    """Measure the bandwidth, and write whichever of the two models the folder lacks."""
    import torch

    from dspark.training.export import write_checkpoint

    setting = GpuSetting(**fields)
    bandwidth_bytes_s = measure_bandwidth(setting.device, 1 << 20 if setting.is_trial else 1 << 31)
    figures.save_bandwidth(setting, bandwidth_bytes_s)
    target, drafter = choose_sizes(setting)
    if not setting.target.exists():
        vocabulary = tiny_vocabulary.make_vocabulary("qwen2")
        random_gguf.write(setting.target, target, _MIX, print, vocabulary=vocabulary, fsync=False)
    if not (setting.drafter / "README.md").exists():  # the card is written last
        weights = make_random_weights(drafter_shapes(drafter), setting.device)
        write_checkpoint(setting.drafter, drafter, weights, torch.arange(drafter.vocab_size), "# Random weights\n")
    return (
        f"a copy moves {bandwidth_bytes_s / 1e9:.0f} GB/s; the target has {setting.target.stat().st_size / 1e9:.1f} GB"
    )


def measure_bandwidth(device: str, buffer_bytes: int) -> float:
    """Return the bytes that a copy within the device reads and writes in a second."""
    import torch

    source = torch.randn(buffer_bytes // 4, device=device)
    destination = source.clone()

    def time_copies() -> float:
        torch.cuda.synchronize(device)
        began_s = time.perf_counter()
        for _ in range(_COPIES):
            destination.copy_(source)
        torch.cuda.synchronize(device)
        return time.perf_counter() - began_s

    return 2 * buffer_bytes * _COPIES / min(time_copies() for _ in range(5))
