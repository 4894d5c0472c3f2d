"""When llama.cpp is preferred for its GPUs, and what each number of layers puts on them."""

from __future__ import annotations

import re

import numpy as np

from dspark.models.engines.engine import AUTO_LAYERS, ModelEngine, Options
from dspark.models.engines.footprint import Offload, Part
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.models.engines.llama_cpp.setup import Setup
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.target_source import TargetSource

_SCORED_ROWS = 512
"""llama.cpp's n_ubatch: so many rows of a pass attend at once."""
_LAYER = re.compile(r"blk\.(\d+)\.")
_EXPERTS = re.compile(r"\.ffn_(up|down|gate|gate_up)_(ch|)exps")
_FLOATS = ("F32", "F16", "BF16")


def gpu_reason(source: TargetSource, options: Options) -> str | None:
    """Why llama.cpp is asked before dspark's own engines, if it is."""
    if options.n_gpu_layers != AUTO_LAYERS or options.gpus is not None or not isinstance(source, GgufSource):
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


def score_bytes(engine: ModelEngine) -> int:
    """For each position of the cache, on each device with layers: without flash attention, one layer's scores."""
    if engine.options.flash_attn != "off":
        return 0
    return _SCORED_ROWS * _number(engine, "attention.head_count") * 4


def of(engine: ModelEngine) -> Offload | None:
    """By its options."""
    if not engine.gpus:
        return None
    parts = _parts(engine)
    layers = engine.options.n_gpu_layers
    given = None if layers is None or layers == AUTO_LAYERS else layers if 0 <= layers < len(parts) else len(parts) - 1
    return Offload(engine.gpus, parts, given, Setup.of(engine.options).tensor_split)


def _parts(engine: ModelEngine) -> list[Part]:
    """For each value of --n-gpu-layers. llama.cpp begins with the head and goes down; the embedding stays.

    It counts the blocks of an MTP head too, although it loads none of them.
    """
    assert isinstance(engine.source, GgufSource)
    tensors = engine.source.file.container.tensors
    count = engine.description.layers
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
    return [Part(sum(sizes[blocks + 1 - n :]), max(n - uncached, 0) / count) for n in range(blocks + 2)]


def _number(engine: ModelEngine, key: str) -> int:
    """Of its GGUF's architecture, or 0. Where each layer has its own, the largest."""
    assert isinstance(engine.source, GgufSource)
    file = engine.source.file.container
    return int(np.max(file.optional(f"{file.required('general.architecture')}.{key}", 0)))
