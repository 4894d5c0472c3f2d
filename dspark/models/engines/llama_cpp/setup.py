"""Validates dspark's options for the llama.cpp engine, and translates them into llama.cpp's load parameters."""

import math
import re

from msgspec import Struct

from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.footprint import DEFAULT_MICRO_BATCH_TOKENS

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
"""The `ggml_type` of each value of `--cache-type-k` and `--cache-type-v`."""
FLASH_ATTENTION = {"auto": -1, "off": 0, "on": 1}
MAX_DEVICES = 16
EXPERTS_PATTERN = r"ffn_(up|down|gate|gate_up)_(ch|)exps"
"""A regular expression for the tensors of a layer's MoE experts, after `blk.N.` in their names."""


class LlamaLoadSettings(Struct, frozen=True):
    """The settings with which llama.cpp loads a model and creates its contexts."""

    gpu_layers: int = 0
    """The number of layers to offload. A negative number means all."""
    tensor_split: tuple[float, ...] = ()
    """The proportion of the model that each device gets."""
    cpu_experts: int = 0
    """The number of leading layers whose MoE experts stay on the CPU."""
    key_type: str = "f16"
    value_type: str = "f16"
    flash_attention: str = "auto"
    threads: int = 1
    short_context: int = 0
    """The original context length of a LongRoPE model, or 0.

    A KV cache with more cells uses other rotary frequencies, and therefore holds other keys.
    """
    with_head: bool = False
    """Whether the blocks of an MTP head are loaded too."""
    micro_batch_tokens: int = DEFAULT_MICRO_BATCH_TOKENS
    """The most tokens that llama.cpp computes at once, which is its `n_ubatch`."""
    moe_cache_bytes: int = 0
    """The VRAM in which llama.cpp caches the most used of the experts that stay on the host."""
    maps_experts: bool = False
    """Whether the host's weights must stay in the memory-mapped file, so that the system can evict them."""
    cpu_lm_head: bool = False
    """Whether the LM head stays on the CPU, although it counts as the first offloaded layer."""
    has_bidirectional_images: bool = False
    """Whether the tokens of an image span attend to each other in both directions."""
    with_images: bool = False
    """Whether the model takes images, so that the KV cache needs room for a micro-batch even when it is full."""

    @classmethod
    def of(cls, options: ModelEngineOptions, threads: int = 1) -> LlamaLoadSettings:
        """Build the settings for `options`. `threads` is the default for `options.threads`. Raises ModelConfigError."""
        type_by_option = {"--cache-type-k": options.cache_type_k, "--cache-type-v": options.cache_type_v}
        for option, name in type_by_option.items():
            if name not in CACHE_TYPES:
                raise ModelConfigError(f"{option} {name}: give one of {', '.join(CACHE_TYPES)}")
        if options.flash_attn not in FLASH_ATTENTION:
            raise ModelConfigError(f"--flash-attn {options.flash_attn}: give one of {', '.join(FLASH_ATTENTION)}")
        default_type = "q8_0" if options.kv_cache_dtype == "int8" else "f16"
        key_type, value_type = (default_type if name == "f16" else name for name in type_by_option.values())
        if options.flash_attn == "off" and "q" in value_type:  # the quantised types
            raise ModelConfigError(
                f"--flash-attn off does not go with a cache of values in {value_type}: leave one out"
            )
        micro_batch_tokens = options.ubatch_size or DEFAULT_MICRO_BATCH_TOKENS
        return cls(
            gpu_layers=-1 if options.n_gpu_layers is None else max(options.n_gpu_layers, -1),
            tensor_split=_parse_tensor_split(options.tensor_split),
            cpu_experts=options.n_cpu_moe,
            key_type=key_type,
            value_type=value_type,
            flash_attention=options.flash_attn,
            threads=options.threads or threads,
            with_head=options.with_head,
            with_images=options.with_images,
            micro_batch_tokens=min(micro_batch_tokens, options.max_num_batched_tokens or micro_batch_tokens),
            moe_cache_bytes=0 if options.n_gpu_layers == 0 else options.moe_cache_mib << 20,
            maps_experts=options.mmap_experts,
        )

    @property
    def cpu_tensor_pattern(self) -> str:
        """A regular expression for the tensors of offloaded layers that stay on the CPU. It is empty if none do."""
        patterns = []
        if self.cpu_experts > 0:
            layers = "|".join(map(str, range(min(self.cpu_experts, 1024))))
            patterns.append(rf"blk\.({layers})\.{EXPERTS_PATTERN}")
        if self.cpu_lm_head:
            patterns.append(r"^(output|token_embd)\.")  # a tied LM head has the embedding's name
        return "|".join(patterns)


def _parse_tensor_split(text: str) -> tuple[float, ...]:
    try:
        shares = tuple(map(float, re.split("[,/]+", text))) if text else ()
    except ValueError:
        shares = (math.nan,)  # this fails the check below
    if shares and not (len(shares) <= MAX_DEVICES and min(shares) >= 0 and 0 < sum(shares) < math.inf):
        raise ModelConfigError(option="--tensor-split", value=text, remedy="give a share for each GPU, such as 3,1")
    return shares
