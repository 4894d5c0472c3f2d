"""The options that llama.cpp gets, in its own terms."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import Options

CACHE_TYPES = {
    "f32": 0,
    "f16": 1,
    "bf16": 30,
    "f8_e4m3": 43,
    "q8_0": 8,
    "q4_0": 2,
    "q4_1": 3,
    "iq4_nl": 20,
    "q5_0": 6,
    "q5_1": 7,
}
"""ggml's numbers."""
FLASH_ATTENTION = {"auto": -1, "off": 0, "on": 1}
MOST_DEVICES = 16


@dataclass(frozen=True, slots=True)
class Setup:
    """gpu_layers: negative for all. cpu_experts: so many of the first layers keep their experts on the CPU."""

    gpu_layers: int = 0
    tensor_split: tuple[float, ...] = ()
    cpu_experts: int = 0
    key_type: str = "f16"
    value_type: str = "f16"
    flash_attention: str = "auto"
    threads: int = 1
    short_context: int = 0
    """Where set, a cache of more cells has other rotary frequencies, and so other keys."""
    with_head: bool = False
    """The blocks of an MTP head are loaded too."""

    @classmethod
    def of(cls, options: Options, threads: int = 1) -> Setup:
        """threads: unless the options say. Raises ModelConfigError."""
        types = {"--cache-type-k": options.cache_type_k, "--cache-type-v": options.cache_type_v}
        for option, name in types.items():
            if name not in CACHE_TYPES:
                raise ModelConfigError(f"{option} {name}: give one of {', '.join(CACHE_TYPES)}")
        if options.flash_attn not in FLASH_ATTENTION:
            raise ModelConfigError(f"--flash-attn {options.flash_attn}: give one of {', '.join(FLASH_ATTENTION)}")
        usual = "q8_0" if options.kv_cache_dtype == "int8" else "f16"
        keys, values = (usual if name == "f16" else name for name in types.values())
        if options.flash_attn == "off" and "q" in values:
            raise ModelConfigError(f"--flash-attn off does not go with a cache of values in {values}: leave one out")
        layers = -1 if options.n_gpu_layers is None else max(options.n_gpu_layers, -1)
        split = _shares(options.tensor_split)
        threads = options.threads or threads
        head = options.with_head
        return cls(layers, split, options.n_cpu_moe, keys, values, options.flash_attn, threads, with_head=head)


def _shares(text: str) -> tuple[float, ...]:
    try:
        shares = tuple(map(float, re.split("[,/]+", text))) if text else ()
    except ValueError:
        shares = (math.nan,)
    if shares and not (len(shares) <= MOST_DEVICES and min(shares) >= 0 and 0 < sum(shares) < math.inf):
        raise ModelConfigError(f"--tensor-split {text}: give a share for each GPU, such as 3,1")
    return shares
