"""Every metadata key that llama.cpp reads is applied, known to be harmless, or makes dspark decline the file."""

import json

import gguf
import numpy as np
import pytest

from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp.library import PINNED
from dspark.models.files.gguf_source import GgufFile
from dspark.random_models.gguf_writer import new_gguf
from tests.dspark.models.llama_cpp_keys import ARCHITECTURES, RECORD

RECORDED = json.loads(RECORD.read_text())
_FOR_OTHER_OUTPUTS = "It concerns embeddings, classes or audio, and not the logits."
_NEEDS_TENSORS = "It takes effect only through further tensors, and an unknown tensor is declined."
HARMLESS = {
    "general.name": "It is a label.",
    "general.file_type": "It is a label. Each tensor states its own format.",
    "general.tensor_extra.name": "It lists the tensors for the next key.",
    "general.tensor_extra.prec_a4": "It permits activations of 4 bits, and dspark's have at least 8.",
    "split.no": "The parts are found by their names, and must hold each tensor once.",
    "vocab_size": "The embedding's shape says the same.",
    "pooling_type": _FOR_OTHER_OUTPUTS,
    "classifier.activation": _FOR_OTHER_OUTPUTS,
    "classifier.output_labels": _FOR_OTHER_OUTPUTS,
    "classifier.pooling_type": _FOR_OTHER_OUTPUTS,
    "classifier_free_guidance": _FOR_OTHER_OUTPUTS,
    "decision.labels": _FOR_OTHER_OUTPUTS,
    "embedding_length_out": _NEEDS_TENSORS,
    "realtime_delay_tokens": _NEEDS_TENSORS,
    "expert_group_used_count": "It takes effect only with expert_group_count, which is checked.",
    "deepstack_mapping": "It affects only images, and an encoder with such wide embeddings is refused.",
}
"""The keys that cannot change the logits, each with the reason."""
READ_ELSEWHERE = {
    *("general.architecture", "split.count", "split.tensors.count"),
    *("ple.head_offsets", "ple.head_vocab_sizes", "ple.layer_multipliers"),
}
"""The keys that the container and the n-gram table apply. They are no part of a decoder's configuration."""
VALUES = {
    "attention.causal": (True, False),
    "attention.compress_ratios": ([0, 4, 0, 4], [0, 8, 0, 8]),
    "attention.head_count": (4, 8),
    "attention.head_count_kv": (2, 1),
    "attention.indexer.head_count": (2, 4),
    "attention.indexer.key_length": (32, 64),
    "attention.indexer.top_k": (16, 32),
    "attention.key_length": (32, 64),
    "attention.key_length_swa": (32, 64),
    "attention.layer_norm_rms_epsilon": (1e-5, 1e-6),
    "attention.recurrent_layers": (None, [True, True, True, False]),
    "attention.shared_kv_layers": (0, 2),
    "attention.sliding_window": (8, 16),
    "attention.sliding_window_pattern": (2, 4),
    "attention.value_length": (32, 64),
    "attention.value_length_swa": (32, 64),
    "block_count": (4, 2),
    "context_length": (512, 1024),
    "embedding_length": (64, 128),
    "embedding_length_per_layer_input": (16, 32),
    "expert_count": (4, 8),
    "expert_feed_forward_length": (32, 64),
    "expert_shared_feed_forward_length": (32, 64),
    "expert_used_count": (2, 1),
    "feed_forward_length": (96, 128),
    "full_attention_interval": (2, 4),
    "hyper_connection.count": (4, 2),
    "hyper_connection.low_rank": (8, 16),
    "logit_scale": (0.5, 0.25),
    "ple.conv_kernel": (4, 2),
    "ple.eos_token_id": (1, 2),
    "ple.heads_per_ngram": (2, 4),
    "ple.layers": ([0], [2]),
    "ple.ngram_size": (3, 2),
    "rope.dimension_count_swa": (32, 16),
    "rope.dimension_sections": ([6, 5, 5, 0], [6, 5, 5, 4]),
    "rope.freq_base_swa": (1e4, 1e3),
    "rope.scale_linear": (4.0, 8.0),
    "rope.scaling.finetuned": (True, False),
    "rope.scaling.type": ("yarn", "linear"),
    "rope.section_order": ("tyxz", "zyxt"),
    "ssm.conv_kernel": (4, 2),
    "ssm.group_count": (2, 1),
    "ssm.inner_size": (64, 128),
    "ssm.state_size": (16, 32),
    "ssm.time_step_rank": (4, 2),
}
"""A usual value of each key, and one that describes another model. Any other key is first left out, and then 2."""
WINDOW_KEYS = {"attention.key_length_swa", "attention.value_length_swa", "rope.dimension_count_swa"}
GEMMA4_PATTERNS = ([True, False, True, False], [True, False, True, True])


def read_config(path, architecture, metadata):
    stated = {key: value for key, value in metadata.items() if value is not None}
    rotation = {key: stated.pop(key) for key in list(stated) if key.startswith("prism.")}
    with new_gguf(path, architecture, stated) as writer:
        for key, value in rotation.items():
            writer.add_key_value(key, value, gguf.GGUFValueType.get_type(value))
        writer.add_eos_token_id(1)
        writer.add_tensor("token_embd.weight", np.ones((4, 64), np.float32))
    return GgufFile(path).config()


def list_idle_keys(architecture, config):
    """Return the keys that llama.cpp reads for all architectures, and that describe a part which this one lacks."""
    idle_keys = set() if config.windows else set(WINDOW_KEYS)
    idle_keys |= {"feed_forward_length"} if config.experts else {"expert_count", "expert_used_count"}
    if architecture != "granite":  # which takes it as a switch for RoPE; for the others it is a label
        idle_keys.add("rope.scaling.finetuned")
    return idle_keys


def test_the_recorded_keys_are_those_of_the_pinned_release():
    remedy = "run `python -m tests.dspark.models.llama_cpp_keys SOURCES` on the pinned llama.cpp's sources"
    assert RECORDED["release"] == PINNED, remedy
    assert sorted(RECORDED["architectures"]) == ARCHITECTURES, remedy


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_another_value_of_any_key_changes_the_decoder_or_is_declined(architecture, tmp_path):
    keys = {*RECORDED["shared"], *RECORDED["architectures"][architecture]} - READ_ELSEWHERE - set(HARMLESS)
    values = {key: VALUES.get(key, (None, 2)) for key in keys}
    if architecture == "gemma4":
        values["attention.sliding_window_pattern"] = GEMMA4_PATTERNS
    usual = {key: value for key, (value, _) in values.items()}
    usual_config = read_config(tmp_path / "usual.gguf", architecture, usual)

    def is_ignored(key):
        try:
            return read_config(tmp_path / f"{key}.gguf", architecture, usual | {key: values[key][1]}) == usual_config
        except ModelConfigError:
            return False

    ignored_keys = sorted(filter(is_ignored, keys - list_idle_keys(architecture, usual_config)))
    assert not ignored_keys, "apply these keys, or list them in dspark/models/files/gguf_keys.py"


@pytest.mark.parametrize("key", ["expert_group_count", "attention.value_length", "nextn_predict_layers"])
def test_a_declined_key_is_named(key, tmp_path):
    usual = {name: value for name, (value, _) in VALUES.items()}
    with pytest.raises(ModelConfigError, match=f"qwen3moe.{key} is not supported"):
        read_config(tmp_path / "model.gguf", "qwen3moe", usual | {key: 2})
