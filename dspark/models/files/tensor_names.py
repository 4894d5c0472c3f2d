"""From the tensors of a file to those of `shapes`: other names, and several matrices in one tensor."""

from __future__ import annotations

import re
from collections.abc import Mapping

from dspark.models.config import DecoderConfig

_GGUF_LAYER = {
    "attn_norm": "input_layernorm",
    "ffn_norm": "post_attention_layernorm",
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_q_norm": "self_attn.q_norm",
    "attn_k_norm": "self_attn.k_norm",
    "attn_output": "self_attn.o_proj",
    "ffn_gate": "mlp.gate_proj",
    "ffn_up": "mlp.up_proj",
    "ffn_down": "mlp.down_proj",
}
OUTSIDE_LAYERS = {
    "token_embd.weight": "model.embed_tokens.weight",
    "output_norm.weight": "model.norm.weight",
    "output.weight": "lm_head.weight",
}
_IN_LAYER = re.compile(r"(?:blk|model\.layers)\.(\d+)\.(.+)\.(weight|bias)")


def parts(name: str, config: DecoderConfig, renamed: Mapping[str, str]) -> dict[str, slice]:
    """The network's tensors within one of a file, with their rows. renamed: the family's names within a layer."""
    match = _IN_LAYER.fullmatch(name)
    if match is None:
        return {name: slice(None)}
    layer, stem, kind = match.groups()
    split = _split(renamed.get(stem, stem), config)
    return {f"model.layers.{layer}.{part}.{kind}": rows for part, rows in split.items()}


def gguf_parts(name: str, config: DecoderConfig, renamed: Mapping[str, str]) -> dict[str, slice]:
    """`parts` for a tensor of a GGUF."""
    return parts(OUTSIDE_LAYERS.get(name, name), config, {**_GGUF_LAYER, **renamed})


def _split(stem: str, config: DecoderConfig) -> dict[str, slice]:
    if stem == "self_attn.qkv_proj":
        k, v = config.heads * config.head_dim, (config.heads + config.kv_heads) * config.head_dim
        return {"self_attn.q_proj": slice(k), "self_attn.k_proj": slice(k, v), "self_attn.v_proj": slice(v, None)}
    if stem == "mlp.gate_up_proj":
        return {"mlp.gate_proj": slice(config.intermediate_size), "mlp.up_proj": slice(config.intermediate_size, None)}
    return {stem: slice(None)}
