"""Writes a random target with the sizes of Qwen3-8B in bf16, and a random DSpark drafter for it.

It also measures the memory bandwidth, since a further process would take longer to import torch than to measure.
"""

import math
import time
from copy import replace

from dspark.bench.drafter_round import DSPARK_QWEN3_4B, make_random_weights
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import drafter_shapes
from dspark.random_models import random_gguf, tiny_vocabulary
from dspark.random_models.published_sizes import MODELS, PublishedModelSizes
from tests.benchmarks.jobs.gpu import figures
from tests.benchmarks.jobs.gpu.catalogue import Drafting, GpuJob
from tests.benchmarks.jobs.gpu.setting import Fields, GpuSetting

_BF16_BYTES = 2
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


def choose_sizes(is_trial: bool) -> tuple[PublishedModelSizes, DrafterConfig]:
    """Return the sizes of target and drafter. Unless in a trial, the drafter has five layers and seven drafts."""
    target = MODELS["qwen3-8b"]
    drafter = DSPARK_QWEN3_4B
    if is_trial:
        target = replace(target, vocab=_TINY_VOCAB_SIZE, metadata={**target.metadata, **_TINY_SIZES})
        drafter = replace(drafter, layers=1, target_layer_ids=(0, 1), block_size=3, markov_rank=32, mask_token_id=299)
    return target, replace(
        drafter,
        hidden_size=target.metadata["embedding_length"],
        intermediate_size=target.metadata["feed_forward_length"],
        heads=target.metadata["attention.head_count"],
        kv_heads=target.metadata["attention.head_count_kv"],
        head_dim=target.metadata["attention.key_length"],
        vocab_size=target.vocab,
        draft_vocab_size=target.vocab,
        num_target_layers=target.layers,
    )


def count_read_bytes(job: GpuJob, is_trial: bool) -> int:
    """Return the bytes that a decoding step must read: the weights, and the KV cache in the middle of the answer."""
    target, drafter = choose_sizes(is_trial)
    weight_count = sum(math.prod(shape) for name, shape in target.shapes().items() if name != "token_embd.weight")
    layers = target.layers
    if job.drafting is Drafting.FIXED:
        counts = {name: math.prod(shape) for name, shape in drafter_shapes(drafter).items()}
        del counts["markov_head.markov_w1.weight"]  # a table, like the embedding
        counts["markov_head.markov_w2.weight"] *= drafter.block_size  # each draft depends on the one before
        weight_count += sum(counts.values())
        layers += drafter.layers
    cached_tokens = job.streams * (job.prompt_tokens + job.answer_tokens // 2)
    return _BF16_BYTES * (weight_count + cached_tokens * layers * 2 * drafter.kv_heads * drafter.head_dim)


def prepare(fields: Fields) -> str:
    """Measure the bandwidth, and write whichever of the two models the folder lacks."""
    import torch

    from dspark.training.export import write_checkpoint

    setting = GpuSetting(**fields)
    bandwidth_bytes_s = measure_bandwidth(setting.device, 1 << 20 if setting.is_trial else 1 << 31)
    figures.save_bandwidth(setting, bandwidth_bytes_s)
    target, drafter = choose_sizes(setting.is_trial)
    if not setting.target.exists():
        vocabulary = tiny_vocabulary.make_vocabulary("qwen2")
        random_gguf.write(setting.target, target, "BF16", print, vocabulary=vocabulary, fsync=False)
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
