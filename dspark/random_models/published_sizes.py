"""The sizes of published models, as llama.cpp's converter writes them: what `random_gguf` fills with random weights.

A further model is a function for one of its layers, and a line in `MODELS`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

Shapes: TypeAlias = dict[str, tuple[int, ...]]
"""By the tensor's name, with the inputs last."""
Metadata: TypeAlias = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Model:
    """metadata: the keys that begin with the architecture's name, without it. tied: the embedding is the head too.

    layer: the tensors of the block with this number; an MTP head is the last. thinks: it gets Qwen3.5's kind of chat.
    """

    architecture: str
    vocab: int
    tied: bool
    metadata: Metadata
    layer: Callable[[Metadata, int], Shapes]
    thinks: bool = False

    @property
    def layers(self) -> int:
        return int(self.metadata["block_count"] - self.metadata.get("nextn_predict_layers", 0))

    def shapes(self) -> Shapes:
        hidden = self.metadata["embedding_length"]
        found: Shapes = {"token_embd.weight": (self.vocab, hidden), "output_norm.weight": (hidden,)}
        if not self.tied:
            found["output.weight"] = (self.vocab, hidden)
        for number in range(self.metadata["block_count"]):
            found |= {f"blk.{number}.{name}": shape for name, shape in self.layer(self.metadata, number).items()}
        return found


def _attention(sizes: Metadata) -> Shapes:
    hidden, head = sizes["embedding_length"], sizes["attention.key_length"]
    queries, keys = head * sizes["attention.head_count"], head * sizes["attention.head_count_kv"]
    return {
        "attn_q.weight": (queries, hidden),
        "attn_k.weight": (keys, hidden),
        "attn_v.weight": (keys, hidden),
        "attn_q_norm.weight": (head,),
        "attn_k_norm.weight": (head,),
        "attn_output.weight": (hidden, queries),
    }


def _qwen3_moe_layer(sizes: Metadata, _number: int) -> Shapes:
    hidden, experts, inner = sizes["embedding_length"], sizes["expert_count"], sizes["expert_feed_forward_length"]
    return {
        "attn_norm.weight": (hidden,),
        **_attention(sizes),
        "ffn_norm.weight": (hidden,),
        "ffn_gate_inp.weight": (experts, hidden),
        "ffn_gate_exps.weight": (experts, inner, hidden),
        "ffn_up_exps.weight": (experts, inner, hidden),
        "ffn_down_exps.weight": (experts, hidden, inner),
    }


def _qwen3_5_layer(sizes: Metadata, number: int) -> Shapes:
    """With the inputs of the delta rule apart, as published files have them: ik_llama.cpp reads no joined ones."""
    hidden, width = sizes["embedding_length"], sizes["feed_forward_length"]
    is_head = number == sizes["block_count"] - 1
    shapes: Shapes = {"attn_norm.weight": (hidden,), "post_attention_norm.weight": (hidden,)}
    shapes |= {"ffn_gate.weight": (width, hidden), "ffn_up.weight": (width, hidden), "ffn_down.weight": (hidden, width)}
    if is_head:
        shapes |= {f"nextn.{norm}.weight": (hidden,) for norm in ("enorm", "hnorm", "shared_head_norm")}
        shapes["nextn.eh_proj.weight"] = (hidden, 2 * hidden)
    elif (number + 1) % sizes["full_attention_interval"]:
        return shapes | _delta_net(sizes)
    shapes |= _attention(sizes)
    return shapes | {"attn_q.weight": (2 * shapes["attn_q.weight"][0], hidden)}


def _delta_net(sizes: Metadata) -> Shapes:
    hidden, values, heads = sizes["embedding_length"], sizes["ssm.inner_size"], sizes["ssm.time_step_rank"]
    channels = 2 * sizes["ssm.group_count"] * sizes["ssm.state_size"] + values
    return {
        "attn_qkv.weight": (channels, hidden),
        "attn_gate.weight": (values, hidden),
        "ssm_beta.weight": (heads, hidden),
        "ssm_alpha.weight": (heads, hidden),
        "ssm_conv1d.weight": (channels, sizes["ssm.conv_kernel"]),
        "ssm_a": (heads,),
        "ssm_dt.bias": (heads,),
        "ssm_norm.weight": (values // heads,),
        "ssm_out.weight": (hidden, values),
    }


_QWEN3_30B_A3B = {
    "block_count": 48,
    "context_length": 40_960,
    "embedding_length": 2048,
    "feed_forward_length": 6144,
    "attention.head_count": 32,
    "attention.head_count_kv": 4,
    "attention.key_length": 128,
    "attention.value_length": 128,
    "attention.layer_norm_rms_epsilon": 1e-6,
    "rope.freq_base": 1e6,
    "expert_count": 128,
    "expert_used_count": 8,
    "expert_feed_forward_length": 768,
}
_QWEN3_5_4B = {
    "block_count": 33,
    "nextn_predict_layers": 1,
    "context_length": 262_144,
    "embedding_length": 2560,
    "feed_forward_length": 9216,
    "full_attention_interval": 4,
    "attention.head_count": 16,
    "attention.head_count_kv": 4,
    "attention.key_length": 256,
    "attention.value_length": 256,
    "attention.layer_norm_rms_epsilon": 1e-6,
    "rope.freq_base": 1e7,
    "rope.dimension_count": 64,
    "rope.dimension_sections": [11, 11, 10, 0],
    "ssm.conv_kernel": 4,
    "ssm.state_size": 128,
    "ssm.group_count": 16,
    "ssm.time_step_rank": 32,
    "ssm.inner_size": 4096,
}
MODELS = {
    "qwen3-30b-a3b": Model("qwen3moe", 151_936, False, _QWEN3_30B_A3B, _qwen3_moe_layer),
    "qwen3.5-4b": Model("qwen35", 248_320, True, _QWEN3_5_4B, _qwen3_5_layer, thinks=True),
}
