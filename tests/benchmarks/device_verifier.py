"""The verifier's part of `dspark bench device`: a step's GPU operations on the engine torch, and its VRAM at load."""

from collections.abc import Iterator
from pathlib import Path

from dspark.models.engines.on_torch.loading import read_weights
from dspark.models.segments import Segment, Target
from dspark.random_models.tiny_pair import write_target
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from tests.benchmarks.device import DEPTH, REQUESTS, Figure
from tests.lab.fake_cuda import Counts, FakeCuda

QWEN3_8B_IN_SMALL = {
    "architecture": "Qwen3ForCausalLM",
    "num_hidden_layers": 36,
    "hidden_size": 64,
    "intermediate_size": 192,
    "num_attention_heads": 4,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "vocab_size": 2374,
}
"""A model with the layers and proportions of Qwen3-8B, at a 64th of every width."""
_LENGTH = 128


def _pass(gpu: FakeCuda, model: Target, requests: int, depth: int) -> Counts:
    """Count the second of two passes, when all buffers exist. Every request has a different length."""
    cache = model.new_cache(requests, _LENGTH)
    segments = [Segment(slot, 40 + 5 * slot, [7] * (1 + depth)) for slot in range(requests)]
    for _ in range(2):
        gpu.reset()
        model.forward(cache, segments, tap_layers=(1, 9, 17, 25, 33))
    return gpu.reset()


def figures(folder: Path) -> Iterator[Figure]:
    """Yield the verifier's counts. A model is written into `folder`."""
    source = open_target(str(write_target(folder / "verifier", **QWEN3_8B_IN_SMALL)))  # type: ignore[arg-type]
    weights = sum(2 * tensor.numel() for _, tensor in read_weights(source))
    with FakeCuda() as gpu:
        model, _ = load_for_serving(
            source, device="cuda", dtype="bf16", max_positions=_LENGTH, keep_logits=True, engine_name="torch"
        )
        peak = gpu.peak
        one = _pass(gpu, model, 1, 0)
        many = _pass(gpu, model, REQUESTS, DEPTH)
    yield Figure("verifier, 36 layers: launches for one request without drafts", one.launches, 691)
    yield Figure("verifier: launches for 16 requests with drafts", many.launches, 4107)
    yield Figure("verifier: launches for 16 requests over those for one", many.launches / one.launches, 4107 / 691, 1.5)
    yield Figure("verifier: blocking copies for 16 greedy requests", many.blocking, 4, 1)
    yield Figure("verifier: bytes to the host for 16 greedy requests, taps included", many.bytes_down, 973_056)
    yield Figure("peak of device memory at load, over the weights", peak / weights, 1.55, 1.05)
