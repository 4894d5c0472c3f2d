"""How long a context is where nobody says: the model's own, as far as memory allows.

Memory must hold every slot at full length, so that no load can exhaust it.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from dspark.drafter_kinds.kind import DrafterSpec, Kind, Loading
from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.drafters.drafter_config import DrafterConfig
from dspark.models.files.source import TargetSource
from dspark.models.packed import native_support

LEAST = 2048
"""Memory never makes the default shorter than this."""
_WEIGHT_BYTES = {"fp32": 4.0, "bf16": 2.0, "int8": 1.1, "int4": 0.6}


@dataclass(frozen=True, slots=True)
class Context:
    """own: the model's. bound: what keeps `tokens` below that, with the remedy."""

    tokens: int
    own: int
    bound: str = "as --max-context says"

    def __str__(self) -> str:
        if self.tokens >= self.own:
            return f"the context is {self.tokens:,} tokens, all that the model has"
        return f"the context is {self.tokens:,} of the model's {self.own:,} tokens, {self.bound}"


def check(wanted: int, config: DecoderConfig) -> None:
    """Raises ModelConfigError for a context that the target does not have."""
    if wanted > config.max_context:
        raise ModelConfigError(
            f"--max-context {wanted} is longer than the target's context: give at most {config.max_context}"
        )


def of_target(
    source: TargetSource,
    memory: float,
    *,
    slots: int,
    device: str,
    dtype: str,
    quantization: str = "none",
    kv_cache_dtype: str = "auto",
    kv_cache_tokens: int | None = None,
    beside: Sequence[DecoderConfig] = (),
    tap_bytes: int = 0,
    host_memory: float | None = None,
) -> Context:
    """memory: bytes for the whole model and its cache, on all ranks together. beside: draft models that share them.

    tap_bytes: what a token's taps take of that memory, or of `host_memory` where the model is on a GPU.
    """
    config = source.config
    context, dtype = Context(config.max_context, config.max_context), _dtype_in_use(config, dtype)
    if kv_cache_tokens and kv_cache_tokens < context.tokens:
        context = Context(kv_cache_tokens, context.own, "which is what --kv-cache-tokens holds")
    if width := _WEIGHT_BYTES.get(quantization) or _WEIGHT_BYTES.get(dtype):
        weights = width * _parameters(config)
    else:
        weights = sum(tensor.data.nbytes for _, tensor in source.stored())
    token_bytes = _token_bytes(config, dtype) // (2 if kv_cache_dtype == "int8" else 1)
    weights += sum(_WEIGHT_BYTES.get(dtype, 2) * _parameters(model) for model in beside)
    token_bytes += sum(_token_bytes(model, dtype) for model in beside)
    if host_memory is None:
        token_bytes += tap_bytes
    elif tap_bytes:
        context = _within(context, host_memory / 2, slots, tap_bytes)
    share = _share(device, native_support.computes(config, device, dtype))
    return _within(context, (memory - weights) * share, slots, token_bytes)


def of_drafter(kind: Kind, spec: DrafterSpec, loading: Loading, memory: float) -> Context:
    """For a worker; one that is given a length keeps it, as far as the drafter reaches."""
    if loading.length:
        return Context(min(loading.length, spec.max_context), spec.max_context)
    context, dtype, sizes = Context(spec.max_context, spec.max_context), loading.dtype, kind.sizes(spec.location)
    compiled = dtype.startswith("packed")
    if isinstance(sizes, DecoderConfig):
        dtype, compiled = _dtype_in_use(sizes, dtype), native_support.computes(sizes, loading.device, dtype)
    if spec.tail is not None:  # it keeps a window, and only its table of rotations grows with the context
        return _within(context, memory / 100, 1, 8 * sizes.head_dim)
    assert isinstance(sizes, DecoderConfig | DrafterConfig)  # every other network keeps a window
    weights = _WEIGHT_BYTES.get(dtype, 2) * _parameters(sizes)
    budget = (memory - weights) * _share(loading.device, compiled)
    if loading.device != "cpu":  # a further slot takes the padding of its rounds
        budget *= loading.slots / (loading.slots + 1)
    return _within(context, budget, loading.slots, _token_bytes(sizes, dtype))


def free_memory(device: str, *, steady: bool = False) -> int:
    """Bytes that a process can still take, also in a container. steady: all of them, which every node can agree on."""
    if device != "cpu":
        import torch

        return torch.cuda.mem_get_info(torch.device(device))[steady]
    memory = psutil.virtual_memory()
    return min([memory.total if steady else memory.available, *memory_limits()])


def memory_limits(own: Path = Path("/proc/self/cgroup"), root: Path = Path("/sys/fs/cgroup")) -> list[int]:
    """Of this process's control groups, by which Slurm, systemd and containers hold it to its share of the host."""
    limits = []
    for line in own.read_text().splitlines() if own.exists() else ():
        _, controllers, group = line.split(":", 2)
        if name := {"": "memory.max", "memory": "memory.limit_in_bytes"}.get(controllers):
            for folder in (Path(group), *Path(group).parents):
                with suppress(OSError, ValueError):  # not mounted here, or "max"
                    limits.append(int((root / controllers / folder.relative_to("/") / name).read_text()))
    return limits


def _dtype_in_use(config: DecoderConfig, dtype: str) -> str:
    return "fp32" if dtype.startswith("packed") and native_support.obstacle(config) else dtype


def _within(context: Context, budget: float, slots: int, token_bytes: int) -> Context:
    fitting = int(max(budget, 0)) // (slots * token_bytes)
    if max(fitting, LEAST) >= context.tokens:
        return context
    # A power of two, so that a little more or less free memory at the next start changes nothing.
    tokens = 1 << max(fitting, LEAST).bit_length() - 1
    bound = f"as memory allows for {slots} requests at once: for more give fewer --slots, or --max-context"
    return Context(tokens, context.own, bound)


def _share(device: str, compiled: bool) -> float:
    """Of the memory beside the weights; the rest is for activations, a drafter and other programs.

    The compiled pass takes its cache as requests grow. Torch takes all of it at once, from a host that has other uses.
    """
    return 0.25 if device == "cpu" and not compiled else 0.5


def _token_bytes(sizes: DecoderConfig | DrafterConfig, dtype: str) -> int:
    return 2 * sizes.layers * sizes.kv_heads * sizes.head_dim * (4 if dtype == "fp32" else 2)


def _parameters(sizes: DecoderConfig | DrafterConfig) -> int:
    layer = 2 * (sizes.heads + sizes.kv_heads) * sizes.head_dim + 3 * sizes.intermediate_size
    tables = 1 if isinstance(sizes, DecoderConfig) and sizes.tied_embeddings else 2
    return sizes.hidden_size * (sizes.layers * layer + tables * sizes.vocab_size)
