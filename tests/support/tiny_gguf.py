"""Writes tiny random GGUFs of architectures that only llama.cpp computes, for checks and tests of that engine.

The architectures differ in how llama.cpp removes rejected drafts from their KV cache or recurrent state.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import gguf
import numpy as np

from dspark.random_models.gguf_writer import new_gguf
from dspark.random_models.tiny_vocabulary import CONTROL, MERGES, USER_DEFINED, make_vocabulary

HIDDEN = 64
HEADS = 2
KV_HEADS = 1
WIDTH = 96
LAYERS = 4
WINDOW = 8
ARCHITECTURES = ("gemma2", "lfm2", "mamba")
"""A model with sliding windows, a hybrid whose state llama.cpp can roll back, and a purely recurrent model.

Only the hybrid gives the hidden states that drafters read.
"""
VOCAB = 256 + len(MERGES) + len(CONTROL) + len(USER_DEFINED)
BATCH_INVARIANT_OPTIONS = ("--cache-type-k", "f32", "--cache-type-v", "f32", "--flash-attn", "off")
"""The llama.cpp options with which batching moves logits by about 1e-6, too little to change a tiny model's text."""
Shapes = dict[str, tuple[int, ...]]


def write_gguf(
    path: Path,
    architecture: str = "gemma2",
    *,
    seed: int = 0,
    noise: float = 0.0,
    pre: str = "falcon",
    parts: int = 1,
    change: Callable[[gguf.GGUFWriter, dict[str, Any]], object] | None = None,
) -> str:
    """Write a model, and return the name of its file or first part.

    `noise` is added to the weights of `seed`, which gives a similar model to draft with. `pre` names the pre-tokenizer:
    only llama.cpp knows `falcon`, while dspark also knows `gpt-2`. `change` may edit the writer and the tensors.
    `parts` is the number of files to split the model into.
    """
    shapes, metadata = _LAYOUTS[architecture]()
    weight_random = np.random.default_rng(seed)
    noise_random = np.random.default_rng([seed, 1])
    tensors: dict[str, Any] = {}
    for name, shape in shapes.items():
        values = weight_random.standard_normal(shape) + noise * noise_random.standard_normal(shape)
        if "norm" in name or name.endswith("ssm_d"):
            values = 1 + values / 10
        elif name.endswith("ssm_a"):
            values = -np.abs(values) / 10
        else:
            values *= (3 if name == "output.weight" else 1) / shape[-1] ** 0.5
        tensors[name] = values.astype(np.float32)
    sizes = {"context_length": 4096, "embedding_length": HIDDEN, "block_count": LAYERS, **metadata}
    sizes["attention.layer_norm_rms_epsilon"] = 1e-5
    tensors_per_part = -(-len(tensors) // parts) if parts > 1 else 0
    with new_gguf(path, architecture, sizes, make_vocabulary(pre), split_max_tensors=tensors_per_part) as writer:
        if change:
            change(writer, tensors)
        for name, values in tensors.items():
            writer.add_tensor(name, values)
    return str(writer.format_shard_names(path)[0])


_HEAD_DIM = HIDDEN // HEADS
_ATTENTION: Shapes = {
    "attn_q.weight": (HIDDEN, HIDDEN),
    "attn_k.weight": (KV_HEADS * _HEAD_DIM, HIDDEN),
    "attn_v.weight": (KV_HEADS * _HEAD_DIM, HIDDEN),
    "attn_output.weight": (HIDDEN, HIDDEN),
}
_MLP: Shapes = {
    "ffn_norm.weight": (HIDDEN,),
    "ffn_gate.weight": (WIDTH, HIDDEN),
    "ffn_up.weight": (WIDTH, HIDDEN),
    "ffn_down.weight": (HIDDEN, WIDTH),
}


def _model_shapes(layers: Sequence[Shapes], norm: str = "output_norm", head: bool = True) -> Shapes:
    """Return the shapes of a whole model. `norm` names its final norm, and `head` adds an untied LM head."""
    shapes: Shapes = {"token_embd.weight": (VOCAB, HIDDEN), f"{norm}.weight": (HIDDEN,)}
    for index, layer in enumerate(layers):
        shapes |= {f"blk.{index}.{name}": shape for name, shape in {"attn_norm.weight": (HIDDEN,), **layer}.items()}
    return shapes | ({"output.weight": (VOCAB, HIDDEN)} if head else {})


def _gemma2() -> tuple[Shapes, dict[str, Any]]:
    norms: Shapes = dict.fromkeys(("post_attention_norm.weight", "post_ffw_norm.weight"), (HIDDEN,))
    metadata = {"attention.head_count": HEADS, "attention.head_count_kv": KV_HEADS, "attention.sliding_window": WINDOW}
    return _model_shapes([_ATTENTION | _MLP | norms] * LAYERS, head=False), metadata | {"feed_forward_length": WIDTH}


def _olmo2() -> tuple[Shapes, dict[str, Any]]:
    """Describe an OLMo 2, which has a sliding window like Gemma, but no activation that llama.cpp looks up in fp16."""
    shapes, metadata = _gemma2()
    for index in range(LAYERS):
        shapes[f"blk.{index}.attn_q_norm.weight"] = shapes.pop(f"blk.{index}.attn_norm.weight")
        shapes[f"blk.{index}.attn_k_norm.weight"] = (KV_HEADS * _HEAD_DIM,)
        del shapes[f"blk.{index}.ffn_norm.weight"]
    return shapes | {"output.weight": (VOCAB, HIDDEN)}, metadata


def _lfm2() -> tuple[Shapes, dict[str, Any]]:
    attention = _ATTENTION | _MLP | dict.fromkeys(("attn_q_norm.weight", "attn_k_norm.weight"), (_HEAD_DIM,))
    convolution = _MLP | {
        "shortconv.conv.weight": (HIDDEN, 3),
        "shortconv.in_proj.weight": (3 * HIDDEN, HIDDEN),
        "shortconv.out_proj.weight": (HIDDEN, HIDDEN),
    }
    metadata = {"attention.head_count": HEADS, "attention.head_count_kv": [0, KV_HEADS] * 2, "shortconv.l_cache": 3}
    return _model_shapes([convolution, attention] * 2, "token_embd_norm"), metadata | {"feed_forward_length": WIDTH}


def _mamba() -> tuple[Shapes, dict[str, Any]]:
    inner_size = 2 * HIDDEN
    state_size = 16
    rank = 8
    layer: Shapes = {
        "ssm_in.weight": (2 * inner_size, HIDDEN),
        "ssm_conv1d.weight": (inner_size, 4),
        "ssm_conv1d.bias": (inner_size,),
        "ssm_x.weight": (rank + 2 * state_size, inner_size),
        "ssm_dt.weight": (inner_size, rank),
        "ssm_dt.bias": (inner_size,),
        "ssm_a": (inner_size, state_size),
        "ssm_d": (inner_size,),
        "ssm_out.weight": (HIDDEN, inner_size),
    }
    metadata = {
        "ssm.conv_kernel": 4,
        "ssm.inner_size": inner_size,
        "ssm.state_size": state_size,
        "ssm.time_step_rank": rank,
    }
    return _model_shapes([layer] * LAYERS), metadata | {"feed_forward_length": 0, "attention.head_count": 0}


_LAYOUTS = {"gemma2": _gemma2, "olmo2": _olmo2, "lfm2": _lfm2, "mamba": _mamba}
