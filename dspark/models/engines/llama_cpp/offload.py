"""Plans llama.cpp's layer offload: how many bytes of a GGUF are on the GPUs for each value of `--n-gpu-layers`.

The memory planner chooses a value from these figures, without loading the model. The module also decides when a GPU
makes llama.cpp the preferred engine. The devices of llama.cpp's RPC servers count as GPUs, even if they offer RAM.
"""

import re
from collections.abc import Iterator

import numpy as np

from dspark.models.engines.device import RAM, RPC
from dspark.models.engines.engine import AUTO_LAYERS, ModelEngine, ModelEngineOptions
from dspark.models.engines.footprint import DEFAULT_MICRO_BATCH_TOKENS, PLANNED, Offload, OffloadedPart, Planned
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.models.engines.llama_cpp.setup import EXPERTS_PATTERN, LlamaLoadSettings
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.target_source import TargetSource

MOE_MICRO_BATCH_TOKENS = 2048
"""The default micro-batch with experts on the host, which llama.cpp uploads to the GPU for each pass over a prompt."""
CPU_BYTES_PER_S = 20e9
"""An estimate of the rate at which a desktop's CPU multiplies by weights."""
_LOGITS_BYTES_PER_ROUND = 4 * 4
"""The bytes of logits for each vocabulary entry in a typical round: 4 tokens (3 drafts), in fp32."""
_LAZY_TENSOR = "per_layer_token_embd.weight"  # see `lazy_bytes`
_LAZY_ARCHITECTURES = frozenset({"deepseek41", "gemma4", "qwen4exp"})
_LAZY_ABOVE_BYTES = 4 << 30
_LAYER_TENSOR_NAME = re.compile(r"blk\.(\d+)\.")
_EXPERT_TENSOR_NAME = re.compile(rf"\.{EXPERTS_PATTERN}")
_FLOAT_TYPES = ("F32", "F16", "BF16")


def gpu_reason(source: TargetSource, options: ModelEngineOptions) -> str | None:
    """Return why a GPU makes llama.cpp preferable to dspark's engines for this model, or None."""
    if options.n_gpu_layers != AUTO_LAYERS or options.gpus is not None or not isinstance(source, GgufSource):
        return None
    if not llama_install.built_for_gpus() or not (gpus := library.gpus()):
        return None
    gpu_name = f"{gpus[0].name} ({gpus[0].description})"
    if options.device == "cpu":  # this is the default, since an explicit `--device cpu` turns `auto` into 0 layers
        condition = " without --device cuda" if gpus[0].backend == "CUDA" else ""
        return f"no other engine can use the GPU {gpu_name}{condition}"
    if any(tensor.tensor_type.name not in _FLOAT_TYPES for tensor in source.file.container.tensors.values()):
        return f"no other engine keeps a GGUF quantised on the GPU {gpu_name}"
    return None


def score_bytes(engine: ModelEngine) -> int:
    """Return the bytes of attention scores for each position of the KV cache, on each device that has layers.

    Without flash attention, llama.cpp holds the fp32 scores of one layer in memory.
    """
    if engine.options.flash_attn != "off":
        return 0
    return DEFAULT_MICRO_BATCH_TOKENS * _read_hyperparameter(engine, "attention.head_count") * 4


def keeps_lm_head_local(engine: ModelEngine) -> bool:
    """Return whether the LM head stays on this machine's CPU, where llama.cpp would put it on an RPC server.

    A remote LM head sends each token's logits over the network, about a hundred times the hidden state. That is faster
    only if the server has a GPU, and the transfer takes less time than this CPU needs for the LM head.
    """
    proportions = LlamaLoadSettings.of(engine.options).tensor_split or [1] * len(engine.gpus)
    used_devices = [gpu for gpu, proportion in zip(engine.gpus, proportions, strict=False) if proportion]
    if not used_devices or used_devices[-1].backend != RPC:
        return False
    device = used_devices[-1]
    if device.kind == RAM:
        return True
    logits_bytes = engine.description.vocab_size * _LOGITS_BYTES_PER_ROUND
    transfer_s = logits_bytes * servers.get_proxy(device.description).seconds_per_byte
    return transfer_s > _lm_head_bytes(engine) / CPU_BYTES_PER_S


def _lm_head_bytes(engine: ModelEngine) -> int:
    assert isinstance(engine.source, GgufSource)
    tensors = engine.source.file.container.tensors
    return int(tensors["output.weight" if "output.weight" in tensors else "token_embd.weight"].n_bytes)


def describe(engine: ModelEngine, *, cpu_lm_head: bool = False) -> Offload | None:
    """Return the ways to offload this model and the choice that its options ask for, or None without a GPU.

    `cpu_lm_head` keeps the LM head on this machine's CPU (see `keeps_lm_head_local`).
    """
    if not engine.gpus:
        return None
    parts = _list_parts(engine, cpu_lm_head)
    layers = engine.options.n_gpu_layers
    requested_layers: int | Planned
    if layers is None or layers == AUTO_LAYERS:
        requested_layers = PLANNED
    elif 0 <= layers < len(parts):
        requested_layers = layers
    else:
        requested_layers = len(parts) - 1
    setup = LlamaLoadSettings.of(engine.options)
    expert_bytes = list_expert_bytes(engine)
    return Offload(
        gpus=engine.gpus,
        parts=parts,
        layers=requested_layers,
        split=setup.tensor_split,
        expert_bytes=expert_bytes,
        cpu_moe_layers=min(setup.cpu_experts, len(expert_bytes)),
        moe_cache_bytes=setup.moe_cache_bytes,
        moe_micro_batch_tokens=_choose_moe_micro_batch(engine) if expert_bytes else 0,
    )


def list_expert_bytes(engine: ModelEngine) -> list[int]:
    """Return the size of each layer's MoE experts, or an empty list for a dense model."""
    sizes = [0] * engine.description.layers
    for layer, name, size_bytes in _layer_tensors(engine):
        if layer < len(sizes) and _EXPERT_TENSOR_NAME.search(name):
            sizes[layer] += size_bytes
    return sizes if any(sizes) else []


def mtp_head_bytes(engine: ModelEngine) -> int:
    """Return the size of the MTP blocks in the model's file."""
    return sum(size_bytes for layer, _, size_bytes in _layer_tensors(engine) if layer >= engine.description.layers)


def lazy_bytes(engine: ModelEngine) -> int:
    """Return the size of the lookup table that llama.cpp leaves on disk and reads row by row, or 0.

    It does that only for a large table, and not beside an integrated GPU of CUDA or Vulkan, which cannot map files.
    """
    assert isinstance(engine.source, GgufSource)
    file = engine.source.file.container
    if _LAZY_TENSOR not in file.tensors or file.required("general.architecture") not in _LAZY_ARCHITECTURES:
        return 0
    table_bytes = int(file.tensors[_LAZY_TENSOR].n_bytes)
    can_map = engine.options.mmap_experts or all(gpu.is_metal or not gpu.shares_memory for gpu in engine.gpus)
    return table_bytes if can_map and table_bytes > _LAZY_ABOVE_BYTES else 0


def _choose_moe_micro_batch(engine: ModelEngine) -> int:
    """Return the micro-batch for experts on the host, or 0 for no change. No experts are uploaded to an RPC server."""
    options = engine.options
    if options.ubatch_size or all(gpu.backend == RPC for gpu in engine.gpus):
        return 0
    return min(MOE_MICRO_BATCH_TOKENS, options.max_num_batched_tokens or MOE_MICRO_BATCH_TOKENS)


def _layer_tensors(engine: ModelEngine) -> Iterator[tuple[int, str, int]]:
    """Yield the layer, the name and the size in bytes of each tensor that belongs to a layer."""
    assert isinstance(engine.source, GgufSource)
    for name, tensor in engine.source.file.container.tensors.items():
        if match := _LAYER_TENSOR_NAME.match(name):
            yield int(match[1]), name, int(tensor.n_bytes)


def _list_parts(engine: ModelEngine, cpu_lm_head: bool) -> list[OffloadedPart]:
    """Return what the GPUs hold for each value of `--n-gpu-layers`.

    llama.cpp offloads the LM head first, and then the layers from last to first. The embedding stays on the host. The
    blocks of an MTP head count as layers, although they are not loaded.
    """
    assert isinstance(engine.source, GgufSource)
    tensors = engine.source.file.container.tensors
    layer_count = engine.description.layers
    block_count = _read_hyperparameter(engine, "block_count")
    block_bytes = [0] * (block_count + 1)  # the last entry is the LM head
    for layer, _, size_bytes in _layer_tensors(engine):
        if layer < layer_count:
            block_bytes[layer] += size_bytes
    for name, tensor in tensors.items():
        if name.startswith("output") or (name == "token_embd.weight" and "output.weight" not in tensors):
            block_bytes[block_count] += int(tensor.n_bytes)
    if cpu_lm_head:
        block_bytes[block_count] -= _lm_head_bytes(engine)
    blocks_without_kv = 1 + block_count - layer_count
    parts = []
    for offloaded_count in range(block_count + 2):
        weight_bytes = sum(block_bytes[block_count + 1 - offloaded_count :])
        kv_fraction = max(offloaded_count - blocks_without_kv, 0) / layer_count
        parts.append(OffloadedPart(weight_bytes, kv_fraction))
    return parts


def _read_hyperparameter(engine: ModelEngine, key: str) -> int:
    """Return the GGUF's value of `ARCHITECTURE.key`, or 0. If each layer has a value, return the largest."""
    assert isinstance(engine.source, GgufSource)
    file = engine.source.file.container
    return int(np.max(file.optional(f"{file.required('general.architecture')}.{key}", 0)))
