"""Refuses a hub model that this machine could never hold, from its headers and before its weights are downloaded.

Only the weights are counted, and they are compared with all installed memory, not with what is free today. The target's
*engine* is the backend that computes it, and the engine's `Footprint` lists the bytes that the model needs.
"""

from contextlib import suppress
from copy import replace

from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import PACKED, ModelEngine
from dspark.models.engines.llama_cpp import offload
from dspark.models.files.gguf_target import GgufSource
from dspark.startup.described_target import DescribedTarget
from dspark.startup.memory_use import MemoryAmount

MMAP_REMEDY = "--mmap-experts serves it more slowly, by reading its experts from disk as they are needed"


def admit(target: DescribedTarget, installed: MemoryAmount) -> None:
    """Raise ModelConfigError, with a remedy, if the target's weights exceed the installed memory."""
    engine = target.engine
    footprint = engine.footprint()
    capacity_bytes = installed.gpu_bytes if footprint.on_gpu else installed.host_bytes
    if footprint.offload:  # its layers can be divided between RAM and VRAM
        capacity_bytes += sum(gpu.total for gpu in footprint.offload.gpus if not gpu.shares_memory)
    # Memory-mapped experts are pageable, so they need not fit.
    if footprint.weight_bytes - footprint.pageable_bytes <= capacity_bytes:
        return

    device = f"--device {engine.options.device}" if footprint.on_gpu else "memory"
    ranks = f" on {engine.options.process_count} ranks" if engine.options.process_count > 1 else ""
    smaller_files = target.located.files.smaller_ggufs(capacity_bytes) if engine.dtype.startswith(PACKED) else ""
    remedy = _suggest_remedy(engine, capacity_bytes)
    if could_map_experts(engine, capacity_bytes):
        remedy += f"; {MMAP_REMEDY}"
    if smaller_files:
        remedy += f"; smaller files there are {smaller_files}"
    raise ModelConfigError(
        f"its weights would take {footprint.weight_bytes / 1e9:,.1f} GB on the engine {engine.name} ({engine.dtype}), "
        f"and {device} has {capacity_bytes / 1e9:,.1f} GB{ranks}",
        option="--target",
        value=f"{engine.source.name} was not downloaded",
        remedy=remedy,
    )


def could_map_experts(engine: ModelEngine, capacity_bytes: float) -> bool:
    """Return whether the target is a MoE GGUF whose weights fit into `capacity_bytes` only with --mmap-experts."""
    if not isinstance(engine.source, GgufSource) or engine.options.mmap_experts or engine.options.process_count > 1:
        return False
    expert_bytes = sum(offload.list_expert_bytes(engine))
    return engine.weight_bytes() - expert_bytes <= capacity_bytes < engine.weight_bytes()


def _suggest_remedy(engine: ModelEngine, capacity_bytes: float) -> str:
    """Name the least lossy option with which the weights fit, or else a way to get more memory."""
    smaller_formats = {
        "--dtype bf16": replace(engine.options, dtype="bf16"),
        "--quantization int8": replace(engine.options, quantization="int8"),
        "--quantization int4": replace(engine.options, quantization="int4"),
    }
    for flag, options in smaller_formats.items():
        with suppress(ModelConfigError):
            weight_bytes = register.choose(engine.source, options).weight_bytes()
            if weight_bytes <= capacity_bytes:
                return f"give {flag} ({weight_bytes / 1e9:,.1f} GB), or take a smaller model"
    if engine.source.path.is_file() and engine.options.process_count == 1 and not engine.footprint().on_gpu:
        return "take a smaller model, or borrow another machine's memory with `dspark serve --invite`"
    return "take a smaller model, or spread it over more machines or GPUs with --tensor-parallel-size"
