"""Measures what an 8-bit KV cache costs SmolLM2-135M, as it is and with outliers planted in its keys.

Run `python -m tests.benchmarks.bench_kv_cache_quality`. Each variant is compared with itself on an fp16 cache.
`--output FOLDER` only writes the variants as checkpoints, whose speed `dspark bench step` can then measure.
"""

import argparse
import codecs
import contextlib
import io
import json
import shutil
import tempfile
from pathlib import Path
from unittest.mock import patch

import numpy as np
from safetensors.torch import load_file, save_file

from dspark.bench.text_scoring import OWN_TEXT, predictions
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


def add_biases(tensors, norms=BIAS_NORMS):
    add_zero_biases(tensors)
    for layer, norm in norms.items():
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
    "unchanged": lambda tensors: None,
    "zero-biases": add_zero_biases,
    "unread-biases": add_unread_biases,
    "biases": add_biases,
    "biases-everywhere": lambda tensors: add_biases(tensors, dict.fromkeys(range(LAYERS), 100)),
    "channels-times-8": lambda tensors: scale_channels(tensors, 8),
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


def zen_of_python():
    with contextlib.redirect_stdout(io.StringIO()):
        import this
    return codecs.decode(this.s, "rot13")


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


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS)
    parser.add_argument("--tokens", type=int, help="score this much of dspark's own text instead of the Zen of Python")
    parser.add_argument("--output", type=Path)
    arguments = parser.parse_args()
    if arguments.output:
        for name in arguments.variants:
            print(write_variant(name, arguments.output / name))
        return
    text = OWN_TEXT.read_text("utf-8") if arguments.tokens else zen_of_python()
    ids = open_target(MODEL).tokenizer().encode(text)[: arguments.tokens]
    print(f"added perplexity and KL divergence over {len(ids) - 1} tokens, without and with the KV transforms")
    for name in arguments.variants:
        with tempfile.TemporaryDirectory() as temporary:
            figures = measure(write_variant(name, Path(temporary) / name), ids)
        print(f"{name:20}", *(f"{rise:+12.2%} {divergence:8.5f}" for rise, divergence in figures), flush=True)


if __name__ == "__main__":
    main()
