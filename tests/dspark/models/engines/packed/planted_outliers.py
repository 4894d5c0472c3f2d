"""Plants outliers in the keys of SmolLM2-135M, and compares an 8-bit KV cache with one in fp16."""

import json
import shutil
from unittest.mock import patch

import numpy as np
from safetensors.torch import load_file, save_file

from dspark.bench.text_scoring import predictions
from dspark.models.engines.packed.network import PackedNetwork
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LAYERS = 30
HEAD_DIM = 64
OUTLIERS = [30, 31, 62, 63]
"""The two pairs of channels that RoPE turns most slowly."""
BIAS_NORMS = {0: 300, 29: 460}
"""The norm of a head's key bias by layer, as reported for the first and the last layer of Qwen2.5-7B."""


def heads_of(tensors, layer, name):
    """Return a view of an attention tensor as [heads, channels, ...]."""
    return tensors[f"model.layers.{layer}.self_attn.{name}"].unflatten(0, (-1, HEAD_DIM))


def add_zero_biases(tensors):
    for name, weight in list(tensors.items()):
        if name.endswith(("q_proj.weight", "k_proj.weight", "v_proj.weight")):
            tensors[name.replace("weight", "bias")] = weight.new_zeros(len(weight))


def add_biases(tensors):
    add_zero_biases(tensors)
    for layer, norm in BIAS_NORMS.items():
        heads_of(tensors, layer, "k_proj.bias")[:, OUTLIERS] = norm / 2


def add_unread_biases(tensors):
    """Add biases in channels that no query reads, where they change nothing in exact arithmetic."""
    add_biases(tensors)
    for layer in BIAS_NORMS:
        heads_of(tensors, layer, "q_proj.weight")[:, OUTLIERS] = 0


def scale_channels(tensors, factor):
    """Move a factor from some channels of the queries to those of the keys, which changes no score."""
    for layer in range(LAYERS):
        heads_of(tensors, layer, "k_proj.weight")[:, OUTLIERS] *= factor
        heads_of(tensors, layer, "q_proj.weight")[:, OUTLIERS] /= factor


VARIANTS = {
    "unread-biases": add_unread_biases,
    "biases": add_biases,
    "channels-times-32": lambda tensors: scale_channels(tensors, 32),
}


def write_variant(name, folder):
    source = open_target(MODEL).path
    tensors = load_file(source / "model.safetensors")
    VARIANTS[name](tensors)
    config = json.loads((source / "config.json").read_text()) | {"max_position_embeddings": 32_768}
    if "model.layers.0.self_attn.k_proj.bias" in tensors:
        config |= {"architectures": ["Qwen2ForCausalLM"], "model_type": "qwen2"}
        del config["attention_bias"], config["mlp_bias"]
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("*.safetensors", "config.json", "onnx", "runs"))
    (folder / "config.json").write_text(json.dumps(config))
    save_file(tensors, folder / "model.safetensors")
    return folder


def predict(folder, ids, kv_cache_dtype):
    """Return the log-probabilities of all tokens at each position but the first."""
    model, _ = load_for_serving(open_target(str(folder)), device="cpu", dtype="packed", kv_cache_dtype=kv_cache_dtype)
    return np.array([log_p.astype(np.float32) for log_p, _ in predictions(model, ids, window=len(ids))])


def measure(folder, ids):
    """Return the relative rise in perplexity and the KL divergence, without the KV transforms and with them."""
    reference = predict(folder, ids, "f16")

    def compare():
        loss = reference - predict(folder, ids, "int8")
        return np.expm1(loss[np.arange(len(loss)), ids[1:]].mean()), (np.exp(reference) * loss).sum(axis=1).mean()

    with patch.object(PackedNetwork, "add_kv_transforms", return_value=False):
        untransformed = compare()
    return untransformed, compare()
