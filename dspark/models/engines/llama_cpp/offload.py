"""Layer offload: when a GPU makes llama.cpp the preferred engine, and how much VRAM each number of layers takes."""

from __future__ import annotations

import re

import numpy as np

from dspark.models.engines.engine import AUTO_LAYERS, ModelEngine, Options
from dspark.models.engines.footprint import Offload, OffloadedPart
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.models.engines.llama_cpp.setup import Setup
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.target_source import TargetSource

_UBATCH_TOKENS = 512
"""llama.cpp's `n_ubatch`, the number of tokens whose attention is computed at once."""
_LAYER = re.compile(r"blk\.(\d+)\.")
_EXPERTS = re.compile(r"\.ffn_(up|down|gate|gate_up)_(ch|)exps")
_FLOAT_TYPES = ("F32", "F16", "BF16")


def gpu_reason(source: TargetSource, options: Options) -> str | None:
    """Return why a GPU makes llama.cpp preferable to dspark's engines for this model, or None."""
    if options.n_gpu_layers != AUTO_LAYERS or options.gpus is not None or not isinstance(source, GgufSource):
        return None
    if not llama_install.built_for_gpus() or not (gpus := library.gpus()):
        return None
    gpu_name = f"{gpus[0].name} ({gpus[0].description})"
    if options.device == "cpu":  # this is the default, since an explicit `--device cpu` turns `auto` into 0 layers
        unless = " without --device cuda" if gpus[0].backend == "CUDA" else ""
        return f"no other engine can use the GPU {gpu_name}{unless}"
    if any(tensor.tensor_type.name not in _FLOAT_TYPES for tensor in source.file.container.tensors.values()):
        return f"no other engine keeps a GGUF quantised on the GPU {gpu_name}"
    return None


def score_bytes(engine: ModelEngine) -> int:
    """Return the bytes of attention scores for each position of the KV cache, on each device that has layers.

    Without flash attention, llama.cpp holds the fp32 scores of one layer in memory.
    """
    if engine.options.flash_attn != "off":
        return 0
    return _UBATCH_TOKENS * _read_hyperparameter(engine, "attention.head_count") * 4


def describe(engine: ModelEngine) -> Offload | None:
    """Return the ways to offload this model and the one that its options ask for, or None without a GPU."""
    if not engine.gpus:
        return None
    parts = _list_parts(engine)
    layers = engine.options.n_gpu_layers
    if layers is None or layers == AUTO_LAYERS:
        requested_layers = None
    elif 0 <= layers < len(parts):
        requested_layers = layers
    else:
        requested_layers = len(parts) - 1
    return Offload(engine.gpus, parts, requested_layers, Setup.of(engine.options).tensor_split)


def _list_parts(engine: ModelEngine) -> list[OffloadedPart]:
    """Return what the GPUs hold for each value of `--n-gpu-layers`.

    llama.cpp offloads the LM head first, and then the layers from last to first. The embedding stays on the host. The
    blocks of an MTP head count as layers, although they are not loaded.
    """
    assert isinstance(engine.source, GgufSource)
    tensors = engine.source.file.container.tensors
    layer_count = engine.description.layers
    blocks = _read_hyperparameter(engine, "block_count")
    block_bytes = [0] * (blocks + 1)  # the last entry is the LM head
    for name, tensor in tensors.items():
        if match := _LAYER.match(name):
            layer = int(match[1])
            if layer < layer_count and not (layer < engine.options.n_cpu_moe and _EXPERTS.search(name)):
                block_bytes[layer] += int(tensor.n_bytes)
        elif name.startswith("output") or (name == "token_embd.weight" and "output.weight" not in tensors):
            block_bytes[blocks] += int(tensor.n_bytes)
    blocks_without_kv = 1 + blocks - layer_count
    parts = []
    for offloaded in range(blocks + 2):
        weight_bytes = sum(block_bytes[blocks + 1 - offloaded :])
        kv_fraction = max(offloaded - blocks_without_kv, 0) / layer_count
        parts.append(OffloadedPart(weight_bytes, kv_fraction))
    return parts


def _read_hyperparameter(engine: ModelEngine, key: str) -> int:
    """Return the GGUF's value of `ARCHITECTURE.key`, or 0. If each layer has a value, return the largest."""
    assert isinstance(engine.source, GgufSource)
    file = engine.source.file.container
    return int(np.max(file.optional(f"{file.required('general.architecture')}.{key}", 0)))
