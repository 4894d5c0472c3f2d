"""Tiny GGUFs of targets and of their drafters, in llama.cpp's layouts.

A text has sixteen letters. The embedding of each predicts the next in the alphabet, and random layers, which read the
text and the taps, overrule that now and then. So drafts are often right, and depend on all that a drafter is given.
"""

import numpy as np
from gguf import TokenType

from dspark.models.files.gguf_container import GgufContainer
from dspark.random_models.gguf_writer import byte_vocabulary, new_gguf
from dspark.random_models.tiny_vocabulary import CONTROL, MERGES, TEMPLATE

HIDDEN, HEAD, WIDTH, LAYERS, WINDOW, BLOCK, TAPS = 64, 32, 96, 4, 16, 4, [1, 2, 3]
_MERGED = [merge.replace(" ", "") for merge in MERGES]
_MASK = 256 + len(MERGES)
VOCABULARY = byte_vocabulary(
    {TokenType.NORMAL: _MERGED, TokenType.CONTROL: list(CONTROL)}, MERGES, "gpt-2", _MASK, _MASK + 1, TEMPLATE
)
VOCAB, LETTERS = len(VOCABULARY.tokens), [VOCABULARY.tokens.index(letter) for letter in "abcdfgjlmopqrsuv"]
EMBEDDING = np.random.default_rng(0).standard_normal((VOCAB, HIDDEN))
LAST = np.zeros((VOCAB, HIDDEN))
LAST[np.roll(LETTERS, -1)] = EMBEDDING[LETTERS] / 8
_SIZES = {
    "context_length": 4096,
    "embedding_length": HIDDEN,
    "feed_forward_length": WIDTH,
    "attention.head_count": 2,
    "attention.head_count_kv": 1,
    "attention.key_length": HEAD,
    "attention.value_length": HEAD,
    "attention.layer_norm_rms_epsilon": 1e-5,
}
_ENDS = {"token_embd.weight": EMBEDDING, "output_norm.weight": np.ones(HIDDEN), "output.weight": LAST}


class Weights:
    def __init__(self, seed):
        self._random = np.random.default_rng(seed)

    def matrix(self, *shape, size=1.0):
        return size * self._random.standard_normal(shape) / shape[-1] ** 0.5

    def joining(self, outputs=HIDDEN, size=2.5):
        """Return a matrix that joins an embedding and a hidden state."""
        return np.hstack([np.eye(outputs, HIDDEN), self.matrix(outputs, HIDDEN, size=size)])

    def layer(self, number, *norms, size=1.6, hidden=HIDDEN, inputs=None, **others):
        """Return a layer's tensors. `others` are further ones, with `_` for the dot, and None leaves one out."""
        found = {
            name: np.full(HEAD, 2) if name[5:7] in ("q_", "k_") else np.ones(hidden) for name in ("attn_norm", *norms)
        }
        found |= {
            f"attn_{name}": self.matrix(2 * HEAD if name == "q" else HEAD, inputs or hidden) * (1 if name == "v" else 2)
            for name in "qkv"
        }
        found |= {"attn_output": self.matrix(hidden, 2 * HEAD, size=size / 2)}
        found |= {f"ffn_{name}": self.matrix(WIDTH, hidden) for name in ("gate", "up")}
        found |= {"ffn_down": self.matrix(hidden, WIDTH, size=size)} | others
        return {f"blk.{number}.{name}.weight": one for name, one in found.items() if one is not None}

    def head(self, number):
        norms = {
            f"blk.{number}.nextn.{name}.weight": np.ones(HIDDEN) for name in ("enorm", "hnorm", "shared_head_norm")
        }
        return norms | {f"blk.{number}.nextn.eh_proj.weight": self.joining()}


def write(path, architecture, sizes, tensors):
    with new_gguf(path, architecture, _SIZES | sizes, VOCABULARY) as writer:
        writer.add_mask_token_id(_MASK)
        writer.add_add_bos_token(False)
        for name, values in tensors.items():
            writer.add_tensor(name, values if name == "d2t" else values.astype(np.float32))
    return path


def rewritten(source, path, without=(), **sizes):
    own = GgufContainer(source)
    stated = own.required("general.architecture")
    tensors = {name: np.array(one.data) for name, one in own.tensors.items() if name not in without}
    return write(path, stated, own.under(f"{stated}.") | sizes, tensors)


def _last(is_inert):
    """An inert drafter drafts a token that no text has."""
    return np.roll(LAST, 100, 0) if is_inert else LAST


def glm(folder, *, is_inert=False):
    """A head with experts, in its model's file."""
    own, tensors = Weights(1), dict(_ENDS)
    for number in range(LAYERS):
        tensors |= own.layer(number, "post_attention_norm")
    experts = {f"ffn_{name}": None for name in ("gate", "up", "down")} | {"ffn_gate_inp": own.matrix(4, HIDDEN)}
    experts |= {f"ffn_{name}_exps": own.matrix(4, 32, HIDDEN) for name in ("gate", "up")}
    experts |= {"ffn_down_exps": own.matrix(4, HIDDEN, 32), "nextn.shared_head_head": _last(is_inert)}
    tensors |= own.layer(LAYERS, "post_attention_norm", **experts) | own.head(LAYERS)
    sizes = {"block_count": LAYERS + 1, "nextn_predict_layers": 1, "leading_dense_block_count": LAYERS}
    sizes |= {"expert_count": 4, "expert_used_count": 2, "expert_shared_count": 0, "expert_feed_forward_length": 32}
    return write(
        folder / "glm-F32.gguf", "glm4moe", sizes, tensors | {f"blk.{LAYERS}.exp_probs_b.bias": np.zeros(4)}
    ), None


def step(folder, *, is_inert=False):
    """A head for each of three drafts, with windows, in a companion file."""
    own, trunk, heads = Weights(2), dict(_ENDS), _ENDS | {"output.weight": _last(is_inert)}
    for number in range(LAYERS):
        trunk |= own.layer(number, "ffn_norm")
    for number in range(LAYERS, LAYERS + 3):
        heads |= own.layer(number, "ffn_norm") | own.head(number)
    sizes = {"block_count": LAYERS + 3, "nextn_predict_layers": 3, "expert_feed_forward_length": 32}
    sizes |= {"attention.sliding_window": WINDOW, "attention.sliding_window_pattern": [True, False] * 2 + [True] * 3}
    return write(folder / "step-F32.gguf", "step35", sizes, trunk), write(
        folder / "mtp-step-F32.gguf", "step35", sizes, heads
    )


def gemma(folder, *, is_inert=False):
    own, width = Weights(3), HIDDEN + 32
    sizes = {"attention.sliding_window": WINDOW, "attention.key_length_swa": HEAD, "attention.value_length_swa": HEAD}

    def layers(count, hidden, **others):
        found = {"rope_freqs.weight": np.ones(HEAD // 2)}
        for number in range(count):
            small = dict.fromkeys(("post_attention_norm", "post_ffw_norm"), np.full(hidden, 0.7))
            small |= {"attn_q_norm": np.full(HEAD, 0.3), "layer_output_scale": np.ones(1)}
            found |= own.layer(number, "ffn_norm", "attn_k_norm", hidden=hidden, **small, **others)
        return found

    trunk = _ENDS | {"token_embd.weight": EMBEDDING / HIDDEN**0.5} | layers(LAYERS, HIDDEN)
    stated = {"block_count": LAYERS, "attention.sliding_window_pattern": [True, False] * 2}
    target = write(folder / "gemma-F32.gguf", "gemma4", sizes | stated | {"embedding_length_per_layer_input": 0}, trunk)
    tensors = layers(2, width, attn_k=None, attn_v=None, attn_k_norm=None)
    tensors |= {"token_embd.weight": _last(is_inert) @ np.eye(HIDDEN, width), "output_norm.weight": np.ones(width)}
    tensors |= {
        "nextn.pre_projection.weight": own.joining(width, 2),
        "nextn.post_projection.weight": own.matrix(HIDDEN, width),
    }
    stated = {"block_count": 2, "nextn_predict_layers": 2, "attention.sliding_window_pattern": [True, False]}
    stated |= {"embedding_length": width, "embedding_length_out": HIDDEN}
    return target, write(folder / "mtp-gemma-F32.gguf", "gemma4-assistant", sizes | stated, tensors)


def llama(folder):
    own, tensors = Weights(4), dict(_ENDS)
    for number in range(LAYERS):
        tensors |= own.layer(number, "ffn_norm")
    return write(folder / "llama-F32.gguf", "llama", {"block_count": LAYERS}, tensors)


def eagle3(folder, *, is_inert=False):
    """Write EAGLE-3 with a draft vocabulary and the target's embedding. Its attention looks for the last token."""
    own, ids = Weights(5), np.array(sorted({*LETTERS, *((np.array(LETTERS) + 100) % VOCAB)}), np.int64)
    looks = np.hstack([own.matrix(HEAD, HIDDEN, size=1.3), own.matrix(HEAD, HIDDEN, size=0.5)])
    attention = {"attn_q": np.vstack([looks] * 2), "attn_k": looks, "attn_v": own.joining(HEAD, 1)}
    first_head_mask = np.arange(2 * HEAD) < HEAD
    attention["attn_output"] = 3 * np.eye(HIDDEN, 2 * HEAD) * first_head_mask
    tensors = own.layer(0, "attn_norm_2", "ffn_norm", inputs=2 * HIDDEN, **attention)
    tensors |= {"fc.weight": own.matrix(HIDDEN, 3 * HIDDEN, size=0.3), "output_norm.weight": np.ones(HIDDEN)}
    sizes = {"block_count": 1, "target_layers": TAPS, "target_hidden_size": HIDDEN}
    tensors |= {"d2t": ids, "output.weight": _last(is_inert)[ids]}
    return llama(folder), write(folder / "eagle3-llama-F32.gguf", "eagle3", sizes, tensors)


def _blocks(path, tensors, is_inert, size=1.0, **sizes):
    """Write a block drafter that borrows the target's embedding and LM head."""
    own = Weights(6)
    for number in range(2):
        tensors |= own.layer(number, "ffn_norm", "attn_q_norm", "attn_k_norm", size=3)
    tensors |= {"fc.weight": own.matrix(HIDDEN, 3 * HIDDEN), "enc.output_norm.weight": np.ones(HIDDEN)}
    tensors |= {"output_norm.weight": np.full(HIDDEN, size)} | ({"output.weight": _last(True)} if is_inert else {})
    stated = {"block_count": 2, "target_layers": TAPS, "block_size": BLOCK} | sizes
    return llama(path.parent), write(path, "dflash", stated, tensors)


def dspark(folder, *, is_inert=False):
    tensors = {"markov_w1.weight": EMBEDDING, "markov_w2.weight": _last(is_inert) / 2.5}
    tensors |= {"conf_proj.weight": Weights(7).matrix(1, 2 * HIDDEN, size=0.3), "conf_proj.bias": np.ones(1)}
    return _blocks(folder / "dspark-llama-F32.gguf", tensors, is_inert)


def dflash(folder, *, is_inert=False):
    """Nothing tells it the alphabet, so it is right only by chance."""
    return _blocks(folder / "dflash-llama-F32.gguf", {}, is_inert)


def dflash2(folder, *, is_inert=False):
    own = Weights(8)
    tensors = {"selector_predecessor.weight": EMBEDDING, "selector_successor.weight": _last(is_inert)}
    tensors["selector_hidden.weight"] = own.matrix(HIDDEN, HIDDEN)
    for name in (f"blk.{number}.{part}_conv" for number in range(2) for part in ("attn", "ffn")):
        tensors |= {
            f"{name}_base": 0.5 + own.matrix(2, 2, HIDDEN),
            f"{name}_proj.weight": own.matrix(16, HIDDEN, size=0.2),
        }
    sizes = {"selector_rank": HIDDEN, "selector_top_k": 7, "conv_kernel_size": 2, "conv_group_size": 16}
    return _blocks(folder / "dflash-llama-F32.gguf", tensors, is_inert, **sizes)


PAIRS = {one.__name__: one for one in (glm, step, gemma, eagle3, dspark, dflash, dflash2)}
"""Each writes a target, and gives it with the file of its drafter if that has one."""
