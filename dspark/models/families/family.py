"""Defines a model *family*, such as Llama or Qwen3, and reads the fields of config.json that all families share.

A field that would change the arithmetic and is not implemented is refused by name: a model that loads and computes
something else is worse than a model that does not load.
"""

from collections.abc import Callable, Mapping
from typing import Any

from msgspec import Struct

from dspark.models import rotary
from dspark.models.config import (
    DecoderConfig,
    ModelConfigError,
    MoeConfig,
    UnsupportedError,
    fields_of,
    integer,
    merged_ids,
    number,
)
from dspark.models.families import quantization_config

Fields = Mapping[str, Any]  # a parsed config.json

GGUF_EXPERTS = {
    "expert_count": "num_experts",
    "expert_used_count": "num_experts_per_tok",
    "expert_feed_forward_length": "moe_intermediate_size",
}
_MAX_WINDOW_TOKENS = 1 << 62
"""The cap on a sliding window. It acts like any wider window, and fits an integer of compiled code."""
_REFUSED_FIELD_REMEDIES = {
    "attention_bias": "use a checkpoint without biases",
    "mlp_bias": "use a checkpoint without biases",
    "attn_logit_softcapping": "use a model without it",
    "final_logit_softcapping": "use a model without it",
    "use_bidirectional_attention": "use a model that generates text",
}


class ModelFamily(Struct, frozen=True):
    """How a family differs from a plain Llama."""

    architecture: str
    """The family's entry in config.json's `architectures`."""
    configure: Callable[[DecoderConfig, Fields], DecoderConfig]
    """A function that adds the family's special fields to the config that was read as a Llama's."""
    aliases: tuple[str, ...] = ()
    """Further `architectures` of this family."""
    wrappers: Mapping[str, str] = {}
    """The multimodal architectures that contain this text model, each with the `model_type` of its `text_config`."""
    handled_fields: frozenset[str] = frozenset()
    """The fields that other families refuse, and that this family's `configure` reads."""
    defaults: Fields = {}
    """What transformers assumes for this family where config.json is silent."""
    activation: tuple[str, str] = ("hidden_act", "silu")
    """The field that names the MLP's activation, and its only supported value."""
    renamed: Mapping[str, str] = {}
    """The name in `shapes.py` of each tensor that a Hugging Face checkpoint calls otherwise, within a layer."""
    norm_offset: float = 0.0
    """The number to add to the norm weights of a model directory. In a GGUF, the converter has already added it."""
    plain_norms: tuple[str, ...] = ("linear_attn.norm.weight",)
    """The name suffixes of the norms that get no `norm_offset`. By default that is Gated DeltaNet's norm."""
    inputs_first: bool = False
    """Whether a directory's experts in floats are [experts, inputs, outputs]."""
    partial_rotation: bool = False
    """Whether `partial_rotary_factor` may leave the end of each head unrotated."""
    mtp: bool = False
    """Whether its files may have an MTP head, in the layout that `mtp_tensors` reads."""
    gguf_architectures: tuple[str, ...] = ()
    """The values of a GGUF's `general.architecture`. It is empty if the converter writes another family's."""
    gguf_paired: bool = False
    """Whether the converter reorders q and k, so that the two rows which RoPE rotates together are adjacent."""
    gguf_renamed: Mapping[str, str] = {}
    """The name in `shapes.py` of each GGUF tensor that other families lack or use otherwise, within a layer."""
    gguf_fields: Mapping[str, str] = {}
    """The config.json field for each GGUF key that other families lack."""
    gguf_implied: Callable[[Fields], Fields] | None = None
    """A function that returns the fields which llama.cpp derives from other fields and from the tensors' names."""

    def read(self, stated_fields: Fields) -> DecoderConfig:
        """Return the config that a config.json describes. Raises ModelConfigError that names the field."""
        raw = {**self.defaults, **stated_fields}
        for name, remedy in _REFUSED_FIELD_REMEDIES.items():
            if raw.get(name) and name not in self.handled_fields:
                raise UnsupportedError(f"{name} is not supported: {remedy}")
        if quantization_config.FIELD not in self.handled_fields:
            quantization_config.schemes_in(raw.get(quantization_config.FIELD))
        name, supported_activation = self.activation
        if raw.get(name, supported_activation) != supported_activation:
            raise UnsupportedError(f"{name} {raw[name]!r} is not supported: only {supported_activation} is")
        with fields_of("config.json"):
            return self.configure(rotary.configured(_read_llama_config(raw), raw, partial=self.partial_rotation), raw)


def windows(config: DecoderConfig, raw: Fields, has_window: Callable[[int], bool]) -> tuple[int, ...]:
    """Read `DecoderConfig.windows`. Without `layer_types`, `has_window` says whether a layer has a sliding window."""
    layer_types = raw.get("layer_types")
    known_types = {"full_attention", "sliding_attention"}
    if layer_types and (len(layer_types) != config.layers or set(layer_types) - known_types):
        raise ModelConfigError(f"layer_types must be full_attention or sliding_attention, {config.layers} times")
    window_tokens = min(integer(raw, "sliding_window"), _MAX_WINDOW_TOKENS) if raw.get("sliding_window") else 0
    if window_tokens < 0:
        raise ModelConfigError(f"sliding_window {window_tokens} must be positive")
    if layer_types:
        layer_windows = tuple(window_tokens if kind == "sliding_attention" else 0 for kind in layer_types)
    else:
        layer_windows = tuple(window_tokens if has_window(layer) else 0 for layer in range(config.layers))
    return layer_windows if any(layer_windows) else ()


def experts(
    raw: Fields, active: str = "num_experts_per_tok", width: str = "intermediate_size", **moe_fields: Any
) -> MoeConfig:
    """Read the MoE configuration. `active` and `width` are field names, and `moe_fields` go to `MoeConfig`."""
    count = integer(raw, "num_local_experts" if "num_local_experts" in raw else "num_experts")
    return MoeConfig(count, integer(raw, active), integer(raw, width), **moe_fields)


def refuse_windows(raw: Fields) -> None:
    """Refuse sliding windows, for a family in which no published model has them."""
    if raw.get("use_sliding_window") or "sliding_attention" in (raw.get("layer_types") or ()):
        raise ModelConfigError("use_sliding_window, layer_types: sliding-window layers do not go with this family")


def _read_llama_config(raw: Fields) -> DecoderConfig:
    heads = integer(raw, "num_attention_heads")
    hidden = integer(raw, "hidden_size")
    if heads < 1:
        raise ModelConfigError(f"num_attention_heads {heads} must be positive")
    return DecoderConfig(
        vocab_size=integer(raw, "vocab_size"),
        hidden_size=hidden,
        layers=integer(raw, "num_hidden_layers"),
        heads=heads,
        kv_heads=number(int, "num_key_value_heads", raw.get("num_key_value_heads") or heads),
        head_dim=number(int, "head_dim", raw.get("head_dim") or hidden // heads),
        intermediate_size=integer(raw, "intermediate_size"),
        rms_eps=number(float, "rms_norm_eps", raw.get("rms_norm_eps", 1e-6)),
        max_context=number(int, "max_position_embeddings", raw.get("max_position_embeddings", 2048)),
        tied_embeddings=bool(raw.get("tie_word_embeddings", False)),
        bos_id=raw.get("bos_token_id"),
        eos_ids=merged_ids((), raw.get("eos_token_id")),
    )
