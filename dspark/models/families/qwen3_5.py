"""Reads the configuration and tensor names of the text models of Qwen3.5, 3.6 and 3.8, from a config.json or a GGUF.

These are hybrid models. Three of four layers are Gated DeltaNet, which is linear attention with a recurrent state. The
fourth has gated attention, with RoPE on a quarter of each head. That RoPE is M-RoPE: its frequencies are divided among
an image's time, height and width, and for text all three axes have the same position.
"""

from copy import replace

from dspark.models.config import (
    DecoderConfig,
    DeltaNet,
    ModelConfigError,
    UnsupportedError,
    check_sizes,
    integer,
    number,
)
from dspark.models.families.family import Fields, ModelFamily

_LINEAR = "linear_attention"
_FULL = "full_attention"
_DELTA_NET_DEFAULTS = {
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "linear_conv_kernel_dim": 4,
}
"""The fields of config.json with their defaults, in the order of `DeltaNet`'s fields."""
_MROPE_SECTION = (11, 11, 10)  # the default


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    if not raw.get("attn_output_gate", True):
        raise UnsupportedError("attn_output_gate false is not supported: use a model with the gate")
    if raw.get("output_gate_type") not in (None, "silu", "swish"):
        raise UnsupportedError(f"output_gate_type {raw['output_gate_type']!r} is not supported: only swish is")
    key_heads, value_heads, key_dim, value_dim, convolution = (integer(raw, field) for field in _DELTA_NET_DEFAULTS)
    layers = recurrent_layers(config.layers, raw)
    tiled = bool(raw.get("tiled_value_heads"))
    net = DeltaNet(layers, key_heads, value_heads, key_dim, value_dim, convolution, tiled) if layers else None
    return replace(config, qk_norm=True, attention_gate=True, delta_net=net, mrope_section=_mrope_section(raw))


def _mrope_section(raw: Fields) -> tuple[int, ...]:
    """Return the frequencies per axis. A GGUF has a fourth axis, which gets none."""
    rope = {**raw, **(raw.get("rope_parameters") or {}), **(raw.get("rope_scaling") or {})}
    section = tuple(number(int, "mrope_section", count) for count in rope.get("mrope_section") or _MROPE_SECTION)
    if len(section) < len(_MROPE_SECTION) or min(section) < 0:
        raise ModelConfigError(f"mrope_section must count the frequencies of three axes, it is {list(section)}")
    return section[: len(_MROPE_SECTION)]


def recurrent_layers(layers: int, raw: Fields) -> tuple[int, ...]:
    """Return the indices of the Gated DeltaNet layers, in a model with `layers` layers."""
    if (kinds := raw.get("layer_types")) is None:
        interval = integer(raw, "full_attention_interval")
        check_sizes(full_attention_interval=interval)
        kinds = [_LINEAR if (layer + 1) % interval else _FULL for layer in range(layers)]
    if len(kinds) != layers or set(kinds) - {_LINEAR, _FULL}:
        raise ModelConfigError(f"layer_types must be {_LINEAR} or {_FULL}, {layers} times")
    if _FULL not in kinds:
        raise ModelConfigError(f"layer_types, full_attention_interval: at least one layer must have {_FULL}")
    return tuple(layer for layer, kind in enumerate(kinds) if kind == _LINEAR)


def gguf_implied(raw: Fields) -> Fields:
    """Derive config.json's fields from a GGUF.

    Its list of recurrent layers also covers the MTP head, and older files have only `full_attention_interval`.
    """
    heads = integer(raw, "linear_num_value_heads")
    check_sizes(linear_num_value_heads=heads)
    implied_fields = {"linear_value_head_dim": integer(raw, "inner_size") // heads, "tiled_value_heads": True}
    if "recurrent_layers" not in raw:
        return implied_fields
    recurrent_flags = raw["recurrent_layers"][: raw["num_hidden_layers"]]
    return {**implied_fields, "layer_types": [_LINEAR if is_recurrent else _FULL for is_recurrent in recurrent_flags]}


FAMILY = ModelFamily(
    "Qwen3_5ForCausalLM",
    configure,
    wrappers={"Qwen3_5ForConditionalGeneration": "qwen3_5_text"},
    defaults={
        **_DELTA_NET_DEFAULTS,
        "vocab_size": 248_320,
        "num_attention_heads": 16,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "max_position_embeddings": 32_768,
        "partial_rotary_factor": 0.25,
        "full_attention_interval": 4,
    },
    renamed={"linear_attn.A_log": "linear_attn.A_log", "linear_attn.dt_bias": "linear_attn.dt"},
    norm_offset=1.0,
    partial_rotation=True,
    mtp=True,
    gguf_architectures=("qwen35",),
    gguf_renamed={
        "post_attention_norm": "post_attention_layernorm",
        "attn_gate": "linear_attn.in_proj_z",
        "attn_qkv_gate": "linear_attn.qkv_and_z",
        "ssm_beta": "linear_attn.in_proj_b",
        "ssm_alpha": "linear_attn.in_proj_a",
        "ssm_beta_alpha": "linear_attn.b_and_a",
        "ssm_conv1d": "linear_attn.conv1d",
        "ssm_a": "linear_attn.decay",
        "ssm_dt": "linear_attn.dt",
        "ssm_norm": "linear_attn.norm",
        "ssm_out": "linear_attn.out_proj",
    },
    gguf_fields={
        "rope.dimension_sections": "mrope_section",
        "ssm.group_count": "linear_num_key_heads",
        "ssm.time_step_rank": "linear_num_value_heads",
        "ssm.state_size": "linear_key_head_dim",
        "ssm.inner_size": "inner_size",
        "ssm.conv_kernel": "linear_conv_kernel_dim",
        "attention.recurrent_layers": "recurrent_layers",
        "full_attention_interval": "full_attention_interval",
    },
    gguf_implied=gguf_implied,
)
