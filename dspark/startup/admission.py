"""Whether a verifier could serve a model of the hub, judged from its headers before the weights are downloaded.

Only what can never work is refused: the weights alone are held against all memory, not against what is free today.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from dspark.hub.hub import TooLargeError
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngine, Options
from dspark.models.engines.llama_cpp import offload
from dspark.models.files.target_source import TargetSource
from dspark.startup.context_length import free_memory
from dspark.targets.source import Admit, servable

_SMALLER = (("dtype", "bf16"), ("quantization", "int8"), ("quantization", "int4"))
"""Options that may shrink the weights, the least lossy first."""


def for_verifier(options: Options, memory: Callable[[], float]) -> Admit:
    """memory: the bytes of all devices over which the ranks spread the model. It is asked only before a download."""

    def admit(source: TargetSource) -> None:
        engine, room = servable(source, options), memory()
        if engine.gpus:  # what does not fit there stays with the host
            own = 0 if offload.shares_memory(engine) else sum(gpu.total for gpu in engine.gpus)
            room = free_memory("cpu", steady=True) + own
        if (needed := engine.weight_bytes()) > room:
            device = "memory" if options.device == "cpu" or engine.gpus else f"--device {options.device}"
            ranks = f" on {options.ranks} ranks" if options.ranks > 1 else ""
            raise TooLargeError(
                f"--target {source.name} was not downloaded: its weights would take {needed / 1e9:,.1f} GB on the "
                f"engine {engine.name} ({engine.dtype}), and {device} has {room / 1e9:,.1f} GB{ranks}: "
                f"{_remedy(engine, room)}",
                room if engine.dtype.startswith("packed") else 0,
            )

    return admit


def _remedy(engine: ModelEngine, room: float) -> str:
    for name, value in _SMALLER:
        with suppress(ModelConfigError):
            other = register.choose(engine.source, replace(engine.options, **{name: value}))  # type: ignore[arg-type]
            if (needed := other.weight_bytes()) <= room:
                return f"give --{name} {value} ({needed / 1e9:,.1f} GB), or take a smaller model"
    return "take a smaller model, or spread it over more machines or GPUs with --tensor-parallel-size"
