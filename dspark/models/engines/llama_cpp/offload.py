"""When llama.cpp is preferred for its GPUs, and how much of a model it puts on them."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

import numpy as np

from dspark.models.engines.engine import AUTO_LAYERS, LLAMA, ModelEngine, Options
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.models.engines.llama_cpp.setup import Setup
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.target_source import TargetSource

MARGIN = 1 << 30
"""Of a GPU's free memory, for a process's driver context and the buffers of its passes, and for the desktop.

It is a guess: llama.cpp's own programs measure those buffers, and leave as much beyond them.
"""
_SCORED_ROWS = 512
"""llama.cpp's n_ubatch: so many rows of a pass attend at once."""
_LAYER = re.compile(r"blk\.(\d+)\.")
_EXPERTS = re.compile(r"\.ffn_(up|down|gate|gate_up)_(ch|)exps")
_FLOATS = ("F32", "F16", "BF16")


def gpu_reason(source: TargetSource, options: Options) -> str | None:
    """Why llama.cpp is asked before dspark's own engines, if it is."""
    if options.n_gpu_layers != AUTO_LAYERS or not isinstance(source, GgufSource):
        return None
    if not llama_install.built_for_gpus() or not (gpus := library.gpus()):
        return None
    named = f"{gpus[0].name} ({gpus[0].description})"
    if options.device == "cpu":  # by default: who gives `--device cpu` gets no layers in place of `auto`
        unless = " without --device cuda" * (gpus[0].backend == "CUDA")
        return f"no other engine can use the GPU {named}{unless}"
    if any(one.tensor_type.name not in _FLOATS for one in source.file.container.tensors.values()):
        return f"no other engine keeps a GGUF quantised on the GPU {named}"
    return None


@dataclass(frozen=True, slots=True)
class Part:
    """What GPUs or the host hold of a model. layers: as llama.cpp counts them, with the head. cache: its share."""

    layers: int = 0
    weight_bytes: float = 0
    cache: float = 0

    def bytes_with(self, engine: ModelEngine, slots: int, tokens: int) -> float:
        own = engine.description
        cache_bytes = slots * (tokens * own.position_bytes + own.slot_bytes) + own.spare_bytes
        devices = len(engine.gpus) if self.layers else 1
        scores = devices * slots * tokens * score_bytes(engine) if self.cache else 0
        return self.weight_bytes + self.cache * cache_bytes + scores


def score_bytes(engine: ModelEngine) -> int:
    """For each position of the cache, on each device with layers: without flash attention, one layer's scores."""
    if engine.name != LLAMA or engine.options.flash_attn != "off":
        return 0
    return _SCORED_ROWS * _number(engine, "attention.head_count") * 4


def margin(engine: ModelEngine) -> int:
    """What its process takes of the GPUs beside weights and cache."""
    return MARGIN * max(len(engine.gpus), 1) if part(engine).weight_bytes else 0


def host_part(engine: ModelEngine) -> Part:
    """What lies in the host's memory."""
    there = Part() if shares_memory(engine) else part(engine)
    return Part(0, engine.weight_bytes() - there.weight_bytes, 1 - there.cache)


def parts(engine: ModelEngine) -> list[Part]:
    """For each value of --n-gpu-layers. llama.cpp begins with the head and goes down; the embedding stays.

    It counts the blocks of an MTP head too, although it loads none of them.
    """
    assert isinstance(engine.source, GgufSource)
    tensors, count = engine.source.file.container.tensors, engine.description.layers
    blocks = _number(engine, "block_count")
    sizes = [0] * (blocks + 1)
    for name, tensor in tensors.items():
        if found := _LAYER.match(name):
            layer = int(found[1])
            if layer < count and not (layer < engine.options.n_cpu_moe and _EXPERTS.search(name)):
                sizes[layer] += int(tensor.n_bytes)
        elif name.startswith("output") or (name == "token_embd.weight" and "output.weight" not in tensors):
            sizes[blocks] += int(tensor.n_bytes)
    uncached = 1 + blocks - count
    return [Part(n, sum(sizes[blocks + 1 - n :]), max(n - uncached, 0) / count) for n in range(blocks + 2)]


def _number(engine: ModelEngine, key: str) -> int:
    """Of its GGUF's architecture, or 0. Where each layer has its own, the largest."""
    assert isinstance(engine.source, GgufSource)
    file = engine.source.file.container
    return int(np.max(file.optional(f"{file.required('general.architecture')}.{key}", 0)))


def part(engine: ModelEngine) -> Part:
    """By its options. An engine of dspark's own has all of a model on its device."""
    if not engine.gpus:
        on_host = engine.options.device == "cpu" or engine.name == LLAMA
        return Part() if on_host else Part(0, engine.weight_bytes(), 1)
    layers, every = engine.options.n_gpu_layers, parts(engine)
    return every[-1 if layers is None or layers < 0 else min(layers, len(every) - 1)]


def room(engine: ModelEngine) -> float:
    """Bytes for weights and cache on its GPUs. Under --tensor-split, the one that is full first ends it."""
    free = [max(gpu.free - MARGIN, 0) for gpu in engine.gpus]
    shares = Setup.of(engine.options).tensor_split[: len(free)]
    return min(
        (one * sum(shares) / share for one, share in zip(free, shares, strict=False) if share), default=sum(free)
    )


def shares_memory(engine: ModelEngine) -> bool:
    """Whether its GPUs have no memory but the host's."""
    return any(gpu.kind == "igpu" or gpu.backend in ("MTL", "Metal") for gpu in engine.gpus)


def fit(engine: ModelEngine, slots: int, tokens: int, taken: float = 0) -> None:
    """Replace `auto` by the most layers that fit with their cache. taken: bytes that other models will hold there."""
    if engine.gpus and engine.options.n_gpu_layers in (None, AUTO_LAYERS):
        left = room(engine) - taken
        layers = max((one.layers for one in parts(engine) if one.bytes_with(engine, slots, tokens) <= left), default=0)
        engine.options = replace(engine.options, n_gpu_layers=layers)


def whereabouts(engine: ModelEngine) -> str:
    """For the line that announces the loading."""
    if not engine.gpus:
        return engine.options.device
    names = " and ".join(gpu.name for gpu in engine.gpus)
    return f"{part(engine).layers} of {parts(engine)[-1].layers} layers on {names}"
