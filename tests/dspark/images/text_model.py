"""Writes a tiny GGUF that an image encoder can belong to."""

from dspark.models.families import from_hf
from dspark.random_models.tiny_pair import SPECIALS, hf_config, target_weights
from tests.dspark.models.gguf_files import vocabulary_with, write_converted


def write_model(path, title="Tiny"):
    path.parent.mkdir(parents=True, exist_ok=True)
    stated = hf_config(head_dim=32)
    vocabulary = vocabulary_with([*SPECIALS, *(f"<|extra{number}|>" for number in range(26))], "gpt-2", 256, 257)
    weights = target_weights(from_hf(stated)).items()
    return write_converted(path, "llama", stated, weights, {}, vocabulary, lambda writer: writer.add_name(title))
