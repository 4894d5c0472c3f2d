"""Tiny random GGUFs of every architecture that has an indexer in the pinned llama.cpp.

Only the metadata is spelled out here. llama.cpp is asked which tensors go with it. An indexer selects `SELECTED`
positions, far fewer than the tests' texts have, so a wrong or missing indexer key changes the logits.
"""

import ctypes
import struct
from ctypes import c_bool, c_char_p, c_void_p

import numpy as np
from gguf import GGUFValueType

from dspark.models.engines.llama_cpp.library.binding import bind, load_api
from dspark.random_models.gguf_writer import new_gguf
from dspark.random_models.tiny_vocabulary import make_vocabulary
from tests.support.tiny_gguf import VOCAB

VOCABULARY = make_vocabulary("gpt-2")
SELECTED = 16
_FREQUENT_TOKENS = [VOCABULARY.tokens.index(letter) for letter in "abcd"]
_OPTIONAL_TENSORS = (".scale", ".input_scale", "nextn.shared_head_head.weight")
"""The scales of quantised weights, and the LM head that an MTP head otherwise shares with its target."""
_COMMON = {
    "context_length": 4096,
    "block_count": 2,
    "embedding_length": 64,
    "feed_forward_length": 32,
    "attention.head_count": 2,
    "attention.head_count_kv": 1,
    "attention.key_length": 32,
    "attention.value_length": 32,
    "attention.layer_norm_epsilon": 1e-5,
    "attention.layer_norm_rms_epsilon": 1e-5,
    "rope.dimension_count": 16,
    "leading_dense_block_count": 1,
    "expert_count": 2,
    "expert_used_count": 2,
    "expert_shared_count": 1,
    "expert_feed_forward_length": 32,
    "expert_gating_func": 2,
    # A position's score is a sum of ReLUs. With few heads, many scores would tie at zero.
    "attention.indexer.head_count": 24,
    "attention.indexer.key_length": 64,
    "attention.indexer.top_k": SELECTED,
}
_MLA = {
    "attention.q_lora_rank": 32,
    "attention.kv_lora_rank": 32,
    "attention.key_length": 48,
    "attention.key_length_mla": 32,
    "attention.value_length_mla": 32,
}
_KDA = {"attention.head_count_kv": [0, 1], "ssm.conv_kernel": 4, "kda.head_dim": 32, "kda.gate_lower_bound": -5.0}
_STREAMS = {"hyper_connection.count": 4, "hyper_connection.epsilon": 1e-6, "hyper_connection.sinkhorn_iterations": 3}
_NGRAMS = {
    "embedding_length_per_layer_input": 32,
    "ple.layers": [0],
    "ple.ngram_size": 3,
    "ple.heads_per_ngram": 1,
    "ple.layer_multipliers": np.array([7919, 104729, 1299709], np.uint64),
    "ple.head_offsets": np.array([0, 89], np.uint64),
    "ple.head_vocab_sizes": np.array([89, 97], np.uint64),
}
_COMPRESSED = _STREAMS | {
    "attention.q_lora_rank": 32,
    "attention.sliding_window": 8,
    "attention.output_group_count": 2,
    "attention.output_lora_rank": 32,
    "attention.compress_rope_freq_base": 1e4,
    "expert_gating_func": 4,
    "expert_weights_scale": 1.0,
    "expert_weights_norm": True,
    "swiglu_clamp_exp": 8.0,
    "hash_layer_count": 0,
}
_MTP_HEAD = {"block_count": 3, "nextn_predict_layers": 1}
METADATA = {
    "qwen4exp": {
        **_STREAMS,
        **_NGRAMS,
        **_MTP_HEAD,
        "full_attention_interval": 2,
        "attention.compress_ratios": [0, 4, 4],
        "hyper_connection.low_rank": 32,
        "rope.dimension_sections": [3, 3, 2, 0],
        "ple.conv_kernel": 4,
        "ple.eos_token_id": VOCABULARY.bos_id,
        "ssm.conv_kernel": 4,
        "ssm.inner_size": 64,
        "ssm.state_size": 32,
        "ssm.time_step_rank": 2,
        "ssm.group_count": 1,
    },
    "glm5-next": {
        **_MLA,
        **_KDA,
        **_STREAMS,
        **_MTP_HEAD,
        "attention.head_count_kv": [0, 1, 1],
        "attention.key_length": 32,
        "attention.indexer.kpool": 4,
        "attention.indexer.kpool_select_tail": True,
        "rope.dimension_count": 0,
    },
    "kimi-k31": {
        **_MLA,
        **_KDA,
        "attn_res.block_size": 2,
        "activation.situ_beta": 3.0,
        "activation.situ_linear_beta": 20.0,
    },
    "deepseek4": {**_COMPRESSED, "attention.compress_ratios": [128, 4]},
    "deepseek41": {
        **_COMPRESSED,
        **_NGRAMS,
        "attention.compress_ratios": [2, 1],
        "attention.kv_source_layers": [0, 1],
        "attention.indexer.source_layers": [0, 1],
        "engram.pad_token_id": 0,
        "engram.token_map": list(range(VOCAB)),
    },
    "deepseek32": _MLA,
    "glm-dsa": _MLA,
    "mistral-large4": _MLA,
    "hy_v4": {**_MLA, **_STREAMS, "hyper_connection.magnitude": 1.5, "attention.indexer.types": [1, 0]},
    "dots3note": {
        **_MLA,
        **{f"{key}_swa": size for key, size in _MLA.items()},
        "attention.sliding_window": 64,
        "attention.sliding_window_pattern": [True, False],
        "attention.indexer.types": [0, 1],
        "rope.freq_base_swa": 1e4,
    },
    "minimax-m3": {
        "attention.indexer.head_count": 1,
        "attention.indexer.block_size": 4,
        "attention.indexer.top_k": SELECTED // 4,
        "attention.indexer.local_blocks": 1,
    },
}


def write_indexer_model(folder, architecture):
    """Write the GGUF of one of the architectures in `METADATA`, and return its path."""
    path = folder / f"{architecture}.gguf"
    write_tensors(path, architecture, draw_tensors(path, architecture))
    return path


def draw_tensors(path, architecture, changes=None):
    """Return random tensors for an architecture's metadata with some `changes`. This overwrites `path`."""
    write_tensors(path, architecture, {}, changes)
    generator = np.random.default_rng(0)
    return {name: _draw(generator, name, shape) for name, shape in _ask_for_shapes(path).items()}


def write_tensors(path, architecture, tensors, changes=None, vocabulary=VOCABULARY):
    """Write a GGUF of these tensors, with the architecture's metadata and some `changes` to it."""
    metadata = _COMMON | METADATA[architecture] | (changes or {})
    wide_keys = [key for key, value in metadata.items() if isinstance(value, np.ndarray)]
    wide_arrays = {key: metadata.pop(key).tolist() for key in wide_keys}
    with new_gguf(path, architecture, metadata, vocabulary) as writer:
        writer.add_add_bos_token(False)
        for key, values in wide_arrays.items():
            writer.add_key_value(f"{architecture}.{key}", values, GGUFValueType.ARRAY, GGUFValueType.UINT64)
        for name, values in tensors.items():
            writer.add_tensor(name, values if values.dtype == np.int32 else values.astype(np.float32))


def _draw(generator, name, shape):
    noise = generator.standard_normal(shape)
    if name.endswith("ssm_a"):  # the logarithm of a decay
        return -0.1 * np.abs(noise)
    if "norm" in name and name.endswith("weight"):
        return 1 + 0.2 * noise
    if name == "output.weight":  # a few tokens make up most of an answer, so that random drafts are often right
        noise[_FREQUENT_TOKENS] *= 5
    return noise if "embd" in name else noise / shape[-1] ** 0.5


class _ReadParams(ctypes.Structure):
    """The C structure `gguf_init_params`."""

    _fields_ = (("no_alloc", c_bool), ("ctx", c_void_p))


def _ask_for_shapes(path):
    """Return the shape of each tensor that llama.cpp creates for the metadata in a GGUF."""
    api = load_api()
    shapes = {}

    @ctypes.CFUNCTYPE(None, c_void_p, c_void_p)
    def note_tensor(tensor, _):
        name = bind("ggml_get_name", c_char_p, c_void_p)(tensor).decode()
        dimensions = bind("ggml_n_dims", ctypes.c_int, c_void_p)(tensor)
        _type, _buffer, *lengths = struct.unpack_from("iP4q", ctypes.string_at(tensor, 48))  # a `ggml_tensor`
        if not name.endswith(_OPTIONAL_TENSORS):
            shapes[name] = tuple(reversed(lengths[:dimensions]))

    metadata = bind("gguf_init_from_file", c_void_p, c_char_p, _ReadParams)(bytes(path), _ReadParams(True))
    params = api.llama_model_default_params()
    params.load_mtp = True
    params.n_gpu_layers = 0
    model = api.llama_model_init_from_user(metadata, note_tensor, None, params)
    assert model, f"llama.cpp refuses the metadata of {path}"
    api.llama_model_free(model)
    bind("gguf_free", None, c_void_p)(metadata)
    return shapes
