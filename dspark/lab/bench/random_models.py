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

    layer: the tensors of the layer with this number.
    """

    architecture: str
    vocab: int
    tied: bool
    metadata: Metadata
    layer: Callable[[Metadata, int], Shapes]

    @property
    def layers(self) -> int:
        return int(self.metadata["block_count"])

    def shapes(self) -> Shapes:
        hidden = self.metadata["embedding_length"]
        found: Shapes = {"token_embd.weight": (self.vocab, hidden), "output_norm.weight": (hidden,)}
        if not self.tied:
            found["output.weight"] = (self.vocab, hidden)
        for number in range(self.layers):
            found |= {f"blk.{number}.{name}": shape for name, shape in self.layer(self.metadata, number).items()}
        return found


def _qwen3_moe_layer(sizes: Metadata, _number: int) -> Shapes:
    hidden, head = sizes["embedding_length"], sizes["attention.key_length"]
    queries, keys = head * sizes["attention.head_count"], head * sizes["attention.head_count_kv"]
    experts, inner = sizes["expert_count"], sizes["expert_feed_forward_length"]
    return {
        "attn_norm.weight": (hidden,),
        "attn_q.weight": (queries, hidden),
        "attn_k.weight": (keys, hidden),
        "attn_v.weight": (keys, hidden),
        "attn_q_norm.weight": (head,),
        "attn_k_norm.weight": (head,),
        "attn_output.weight": (hidden, queries),
        "ffn_norm.weight": (hidden,),
        "ffn_gate_inp.weight": (experts, hidden),
        "ffn_gate_exps.weight": (experts, inner, hidden),
        "ffn_up_exps.weight": (experts, inner, hidden),
        "ffn_down_exps.weight": (experts, hidden, inner),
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
MODELS = {"qwen3-30b-a3b": Model("qwen3moe", 151_936, False, _QWEN3_30B_A3B, _qwen3_moe_layer)}
