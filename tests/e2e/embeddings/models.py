"""Tiny random embedding models, and a BERT in numpy against which they are compared."""

import string

import gguf
import numpy as np

from dspark.random_models.gguf_writer import new_gguf
from tests.support import tiny_gguf

MEAN = 1
CLS = 2
LAST = 3
RANK = 4
HIDDEN = 64
HEADS = 2
LAYERS = 2
CONTEXT = 128
SPECIAL = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"]
JAMO = "\u1112\u1161\u11ab"
"""The three letters of the Korean syllable 한."""
LETTERS = string.ascii_lowercase + JAMO
TOKENS = [*SPECIAL, *(f"\u2581{word}" for word in (*LETTERS, "cafe", "!", "中")), *LETTERS]


def bert_weights():
    shapes = {"token_embd.weight": (len(TOKENS), HIDDEN), "position_embd.weight": (CONTEXT, HIDDEN)}
    shapes |= {"token_embd_norm.weight": (HIDDEN,), "token_embd_norm.bias": (HIDDEN,)}
    for layer in range(LAYERS):
        for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_up", "ffn_down"):
            shapes[f"blk.{layer}.{name}.weight"] = (HIDDEN, HIDDEN)
        for name in ("attn_output_norm", "layer_output_norm"):
            shapes |= {f"blk.{layer}.{name}.weight": (HIDDEN,), f"blk.{layer}.{name}.bias": (HIDDEN,)}
    random = np.random.default_rng(0)
    weights = {name: random.standard_normal(shape).astype(np.float32) / 8 for name, shape in shapes.items()}
    return {name: 1 + values if name.endswith("norm.weight") else values for name, values in weights.items()}


def write_bert(path, pooling=MEAN):
    sizes = {"context_length": CONTEXT, "embedding_length": HIDDEN, "feed_forward_length": HIDDEN}
    sizes |= {"block_count": LAYERS, "attention.head_count": HEADS, "attention.layer_norm_epsilon": 1e-12}
    sizes |= {"attention.causal": False, **({"pooling_type": pooling} if pooling else {})}
    with new_gguf(path, "bert", sizes) as writer:
        writer.add_tokenizer_model("bert")
        writer.add_token_list(TOKENS)
        writer.add_token_types([gguf.TokenType.CONTROL if one in SPECIAL else gguf.TokenType.NORMAL for one in TOKENS])
        writer.add_token_type_count(2)
        for token_id, name in enumerate(("pad", "unk", "bos", "sep", "mask")):
            getattr(writer, f"add_{name}_token_id")(token_id)
        for name, values in bert_weights().items():
            writer.add_tensor(name, values)
    return path


def write_decoder(path, architecture="gemma2", pooling=LAST):
    """Write a language model's architecture with a pooling key and a final EOS, as Qwen3-Embedding has."""

    def add_keys(writer, tensors):
        writer.add_pooling_type(gguf.PoolingType(pooling))
        writer.add_add_eos_token(True)

    tiny_gguf.write_gguf(path, architecture, change=add_keys)
    return path


def compute_bert(ids, pooling=MEAN):
    """Return the pooled and normalised vector of `write_bert`'s model."""
    weights = bert_weights()

    def norm(states, name):
        centred = states - states.mean(-1, keepdims=True)
        return centred / centred.std(-1, keepdims=True) * weights[f"{name}.weight"] + weights[f"{name}.bias"]

    def linear(states, name):
        return states @ weights[f"{name}.weight"].T

    states = norm(weights["token_embd.weight"][ids] + weights["position_embd.weight"][: len(ids)], "token_embd_norm")
    for block in (f"blk.{layer}" for layer in range(LAYERS)):
        query, key, value = (linear(states, f"{block}.attn_{one}").reshape(len(ids), HEADS, -1) for one in "qkv")
        scores = np.exp(np.einsum("qhd,khd->hqk", query, key) / np.sqrt(HIDDEN / HEADS))
        mixed = np.einsum("hqk,khd->qhd", scores / scores.sum(-1, keepdims=True), value).reshape(len(ids), -1)
        states = norm(states + linear(mixed, f"{block}.attn_output"), f"{block}.attn_output_norm")
        wide = linear(states, f"{block}.ffn_up")
        activated = wide / 2 * (1 + np.tanh(np.sqrt(2 / np.pi) * (wide + 0.044715 * wide**3)))
        states = norm(states + linear(activated, f"{block}.ffn_down"), f"{block}.layer_output_norm")
    return normalize({MEAN: states.mean(0), CLS: states[0], LAST: states[-1]}[pooling])


def normalize(vectors):
    return vectors / np.linalg.norm(vectors, axis=-1, keepdims=True)


def token_ids(*tokens):
    """Return the ids of these tokens between [CLS] and [SEP]. A word's first token is written with a leading space."""
    return [TOKENS.index(token.replace(" ", "\u2581")) for token in ("[CLS]", *tokens, "[SEP]")]
