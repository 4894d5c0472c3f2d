"""Whether a verifier could ever hold a model of the hub, judged from its headers before the weights are downloaded.

Only what can never work is refused: the weights alone are held against all memory, not against what is free today.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngine
from dspark.startup.pair import Described
from dspark.startup.plan import Memory

_SMALLER = (("dtype", "bf16"), ("quantization", "int8"), ("quantization", "int4"))
"""Options that may shrink the weights, the least lossy first."""


def admit(target: Described, memory: Memory) -> None:
    """memory: all that there is. Raises ModelConfigError."""
    engine = target.engine
    options = target.engine.options
    own = engine.footprint()
    room = memory.gpu if own.on_gpu else memory.host
    if own.offload:  # what does not fit there stays with the host
        room += sum(gpu.total for gpu in own.offload.gpus if not gpu.shares_memory)
    if own.weight_bytes > room:
        device = f"--device {options.device}" if own.on_gpu else "memory"
        ranks = f" on {options.ranks} ranks" if options.ranks > 1 else ""
        smaller = target.located.files.smaller_ggufs(room) if engine.dtype.startswith("packed") else ""
        raise ModelConfigError(
            f"--target {engine.source.name} was not downloaded: its weights would take "
            f"{own.weight_bytes / 1e9:,.1f} GB on the engine {engine.name} ({engine.dtype}), and {device} has "
            f"{room / 1e9:,.1f} GB{ranks}: {_remedy(engine, room)}{smaller and f'; smaller files there are {smaller}'}"
        )


def _remedy(engine: ModelEngine, room: float) -> str:
    for name, value in _SMALLER:
        with suppress(ModelConfigError):
            other = register.choose(engine.source, replace(engine.options, **{name: value}))  # type: ignore[arg-type]
            if (needed := other.weight_bytes()) <= room:
                return f"give --{name} {value} ({needed / 1e9:,.1f} GB), or take a smaller model"
    if engine.source.path.is_file() and engine.options.ranks == 1 and not engine.footprint().on_gpu:
        return "take a smaller model, or borrow another machine's memory with `dspark serve --invite`"
    return "take a smaller model, or spread it over more machines or GPUs with --tensor-parallel-size"
