"""Tiny GGUFs of DeepSeek-V4 and V4.1, each with a DSpark drafter that is right only if it gets the right taps.

The weights are set by construction, so nothing has to be trained.

The language has 16 letters. The target's first attention copies the letter `LAG` positions before the last, and the LM
head favours that letter's successor. The drafter's first attention does the same for each position of its block. All
five letters that it needs lie in its context, so it knows them only from the taps.

Every layer of the target also adds a *mask* to the letter's code. A mask is much larger than the code, and has another
weight in each hyper-connection stream. The drafter subtracts the masks that the mean of the streams has after its three
layers. With another reduction or other layers, a remainder hides the letter.

All other weights are random and have little effect, but llama.cpp computes compressors, indexers and experts with them.
"""

import json
from copy import replace

import numpy as np

from dspark.drafters.deepseek_v4 import config, tensors
from tests.dspark.drafters.deepseek_v4.checkpoints import KNOWN, as_published, as_v41, by_stage, raw, write_shards
from tests.support import indexer_models
from tests.support.tiny_gguf import VOCAB

V4 = "deepseek4"
V41 = "deepseek41"
LETTERS = "ABCDEFGHIJKLMNOP"
LAG = 5
WINDOW = 16
HIDDEN = 64
HEAD_DIM = 96
ROTATED = 32
RANK = 32
"""The rank of the query's projection, and of each of the two groups of the output's."""
ROPE_THETA = 1e4
TAPPED_OUTPUTS = (1, 2, 3)
"""The layers whose outputs the drafters read. As published, V4's are its last three, and V4.1 has one layer more."""

_SHARED_METADATA = {
    "attention.key_length": HEAD_DIM,
    "attention.value_length": HEAD_DIM,
    "attention.sliding_window": WINDOW,
    "attention.compress_rope_freq_base": 16e4,
    "rope.dimension_count": ROTATED,
    "rope.freq_base": ROPE_THETA,
    "expert_count": 4,
    "expert_weights_scale": 1.5,
    "hyper_connection.sinkhorn_iterations": 20,
}
METADATA = {
    V4: _SHARED_METADATA | {"block_count": 4, "attention.compress_ratios": [0, 4, 128, 4], "hash_layer_count": 1},
    V41: {
        **_SHARED_METADATA,
        "block_count": 5,
        "attention.compress_ratios": [0, 2, 2, 1, 1],
        "attention.kv_source_layers": [1, 3],
        "attention.indexer.source_layers": [1, 3, 4],
        "ple.layers": [1],
    },
}
"""How these targets differ from those of `indexer_models`. They have every kind of layer of the published models."""

# The parts of a hidden state.
_LETTER = slice(0, 16)
_COPIED_LETTER = slice(16, 32)
_CONSTANT = 32
_CONSTANT_VALUE = 1024.0
"""It stands in for biases. It is so large that every RMS norm divides by nearly the same number."""
_HIDDEN_RMS = _CONSTANT_VALUE / HIDDEN**0.5

_MASKS = 8.0 * np.random.default_rng(1).choice([-1, 1], (5, len(LETTERS)))
_MASK_WRITE_LOGITS = (4, -4, 1, -1)
"""A stream's weight is twice the sigmoid of its logit, so the mean of these weights is 1."""
_SWIGLU_LIMIT = indexer_models.METADATA[V4]["swiglu_clamp_exp"]
_RANDOM_PART = 0.01
_SUCCESSOR_LOGIT = 4.5
"""At a temperature of 1, this gives the successor a probability of 0.86."""


def _spread_letters(vocabulary):
    """Move half of the letters to high ids, so that each of a worker's two ranks has some in its vocabulary shard."""
    tokens = list(vocabulary.tokens)
    for high, letter in enumerate(LETTERS[::2], 200):
        low = tokens.index(letter)
        tokens[low], tokens[high] = tokens[high], tokens[low]
    return replace(vocabulary, tokens=tokens)


VOCABULARY = replace(_spread_letters(indexer_models.VOCABULARY), pre="joyai-llm")
"""It has the pre-tokenizer that the published GGUFs name, which only llama.cpp knows."""
LETTER_IDS = [VOCABULARY.tokens.index(letter) for letter in LETTERS]


def continue_greedily(prompt, count):
    """Return the `count` letters that the target favours after a prompt of more than `LAG` letters."""
    text = prompt
    for _ in range(count):
        text += LETTERS[(LETTERS.index(text[-1 - LAG]) + 1) % len(LETTERS)]
    return text[len(prompt) :]


def draw_target(path, architecture):
    """Return the tensors of a target that is random throughout. This overwrites `path`."""
    weights = indexer_models.draw_tensors(path, architecture, METADATA[architecture])
    if architecture == V4:  # its first layer routes by the token's id
        experts = np.tile(np.arange(4, dtype=np.int32), (VOCAB, 1))
        weights["blk.0.ffn_gate_tid2eid.weight"] = np.random.default_rng(2).permuted(experts, axis=1)[:, :2].copy()
    return weights


def write_target(path, architecture, weights, changes=None):
    indexer_models.write_tensors(path, architecture, weights, METADATA[architecture] | (changes or {}), VOCABULARY)
    return path


def construct_target(path, architecture):
    """Return the tensors of the target that speaks the language. This overwrites `path`."""
    weights = draw_target(path, architecture)
    for name, values in weights.items():
        if name.endswith(("attn_output_b.weight", "ffn_down_exps.weight", "engram_kv.weight")):
            values *= _RANDOM_PART
    for layer in range(METADATA[architecture]["block_count"]):
        weights |= {f"blk.{layer}.{name}.weight": values for name, values in _masking_layer(_MASKS[layer]).items()}
    for gguf_name, _, values in _copying_attention():
        name = f"blk.0.{gguf_name}.weight"
        weights[name] = values.reshape(weights[name].shape)
    norm = np.full(HIDDEN, _HIDDEN_RMS)
    return weights | {"token_embd.weight": _embedding(), "output_norm.weight": norm, "output.weight": _lm_head()}


def drafter_fields(architecture):
    """Return the config.json of the checkpoint that holds the drafter."""
    layers = METADATA[architecture]["block_count"]
    fields = KNOWN | {
        "vocab_size": VOCAB,
        "hidden_size": HIDDEN,
        "num_hidden_layers": layers,
        "num_attention_heads": 2,
        "head_dim": HEAD_DIM,
        "qk_rope_head_dim": ROTATED,
        "q_lora_rank": RANK,
        "o_lora_rank": RANK,
        "moe_intermediate_size": 64,
        "sliding_window": WINDOW,
        "rope_theta": ROPE_THETA,
        "compress_ratios": [*METADATA[architecture]["attention.compress_ratios"], 0, 0, 0],
        "dspark_round_keys": True,
    }
    if architecture == V4:
        return fields | {"dspark_target_layer_ids": list(TAPPED_OUTPUTS)}
    # V4.1 names the layers that the taps enter.
    return as_v41(fields | {"dspark_target_layer_ids": [layer + 1 for layer in TAPPED_OUTPUTS]})


def construct_drafter(architecture):
    """Return the drafter's config and tensors. Those that stay random have the published formats, FP8 and FP4."""
    sizes = config.from_json(drafter_fields(architecture), 3)
    table = tensors.expected_tensors(sizes)
    weights = {name: np.zeros(entry.shape) for name, entry in table.items() if "hc_" in name or "markov" in name}
    for stage in range(3):
        weights[f"mtp.{stage}.ffn_norm.weight"] = np.full(HIDDEN, _RANDOM_PART)
        for name in (f"mtp.{stage}.attn.wo_a.weight", f"mtp.{stage}.attn.wo_b.weight"):
            weights[name] = _RANDOM_PART * np.eye(*table[name].shape)
    weights |= {f"mtp.0.{name}.weight": values for _, name, values in _copying_attention()}
    confidence = np.zeros((1, HIDDEN + sizes.markov_rank))
    confidence[0, _CONSTANT] = 1 / _CONSTANT_VALUE
    weights |= {
        tensors.EMBEDDING: _embedding(),
        tensors.HEAD: _lm_head(),
        "mtp.0.main_proj.weight": np.hstack([_unmasking(layer) for layer in TAPPED_OUTPUTS]),
        "mtp.0.main_norm.weight": np.full(HIDDEN, _HIDDEN_RMS),
        "mtp.2.norm.weight": np.full(HIDDEN, _HIDDEN_RMS),
        "mtp.2.confidence_head.proj.weight": confidence,
    }
    return sizes, as_published(sizes, without=weights) | {name: raw(values) for name, values in weights.items()}


def write_pair(folder, architecture):
    """Write the target's GGUF and the drafter's shards of the checkpoint, and return both paths."""
    target = folder / f"{architecture}.gguf"
    write_target(target, architecture, construct_target(target, architecture))
    checkpoint = folder / f"{architecture}-checkpoint"
    _, stored = construct_drafter(architecture)
    write_shards(checkpoint, [*({name: stored[name]} for name in (tensors.EMBEDDING, tensors.HEAD)), *by_stage(stored)])
    (checkpoint / "config.json").write_text(json.dumps(drafter_fields(architecture)))
    return target, checkpoint


def _embedding():
    table = np.zeros((VOCAB, HIDDEN))
    table[LETTER_IDS, _LETTER] = np.eye(len(LETTERS))
    table[:, _CONSTANT] = _CONSTANT_VALUE
    return table


def _lm_head():
    head = np.zeros((VOCAB, HIDDEN))
    head[:, _CONSTANT] = -32 / _CONSTANT_VALUE  # nothing but letters is ever sampled
    head[LETTER_IDS, _CONSTANT] = 0
    head[np.roll(LETTER_IDS, -1), _COPIED_LETTER] = _SUCCESSOR_LOGIT * np.eye(len(LETTERS))
    return head


def _copying_attention():
    """Return an attention that copies the letter at the distance `LAG`, as (GGUF's name, DeepSeek's name, values).

    Keys and queries are constant in RoPE's four fastest pairs. The query is turned back by `LAG` positions, so the
    score peaks at that distance.
    """
    pair_count = 4
    first_rotated = HEAD_DIM - ROTATED
    pairs = first_rotated + 2 * np.arange(pair_count)
    angles = -LAG * ROPE_THETA ** (-2 * np.arange(pair_count) / ROTATED)
    code = np.eye(len(LETTERS))

    query_down = np.zeros((RANK, HIDDEN))
    query_down[:, _CONSTANT] = 1
    query_up = np.zeros((2 * HEAD_DIM, RANK))
    query_length = (HEAD_DIM / pair_count) ** 0.5  # V4 normalises each head to this, and V4.1 does not
    query_up[pairs, 0] = query_length * np.cos(angles)
    query_up[pairs + 1, 0] = query_length * np.sin(angles)

    latent = np.zeros((HEAD_DIM, HIDDEN))
    latent[_LETTER, _LETTER] = code
    latent[pairs, _CONSTANT] = 1 / _CONSTANT_VALUE
    latent_norm = np.full(HEAD_DIM, ((1 + pair_count) / HEAD_DIM) ** 0.5)
    latent_norm[first_rotated:] *= 32  # this sharpens the peak

    output_down = np.zeros((2 * RANK, HEAD_DIM))
    output_down[_LETTER, _LETTER] = code
    output_up = np.zeros((HIDDEN, 2 * RANK))
    output_up[_COPIED_LETTER, _LETTER] = code
    return [
        ("attn_norm", "attn_norm", np.full(HIDDEN, _HIDDEN_RMS)),
        ("attn_q_a", "attn.wq_a", query_down),
        ("attn_q_a_norm", "attn.q_norm", np.ones(RANK)),
        ("attn_q_b", "attn.wq_b", query_up),
        ("attn_kv", "attn.wkv", latent),
        ("attn_kv_a_norm", "attn.kv_norm", latent_norm),
        ("attn_output_a", "attn.wo_a", output_down),
        ("attn_output_b", "attn.wo_b", output_up),
    ]


def _masking_layer(mask):
    """Return the tensors with which a layer's shared expert adds `mask`, and its streams stay apart."""
    saturating = np.zeros((32, HIDDEN))
    saturating[0, _CONSTANT] = _SWIGLU_LIMIT  # both inputs of the SwiGLU are clamped, so its output is constant
    activation = _SWIGLU_LIMIT**2 / (1 + np.exp(-_SWIGLU_LIMIT))
    down = np.zeros((HIDDEN, 32))
    down[_LETTER, 0] = mask / activation
    read_logits = np.zeros(4)
    mixing_logits = 16 * np.eye(4).ravel()
    return {
        "ffn_gate_shexp": saturating,
        "ffn_up_shexp": saturating,
        "ffn_down_shexp": down,
        "hc_attn_scale": np.zeros(3),
        "hc_ffn_scale": np.zeros(3),
        "hc_attn_base": np.concatenate([read_logits, np.zeros(4), mixing_logits]),
        "hc_ffn_base": np.concatenate([read_logits, _MASK_WRITE_LOGITS, mixing_logits]),
    }


def _unmasking(layer):
    """Return the matrix that takes the masks out of the mean of a layer's output streams."""
    matrix = np.eye(HIDDEN)
    matrix[_LETTER, _CONSTANT] = -_MASKS[: layer + 1].sum(0) / _CONSTANT_VALUE
    return matrix
