"""Translates a GGUF's metadata into the fields of a config.json, so that one `ModelFamily` can read both formats.

Missing keys get llama.cpp's defaults. The tables map a GGUF key, without its architecture prefix, to its field.
"""

from collections.abc import Mapping
from typing import Any

import gguf
import numpy as np

from dspark.models import rotary
from dspark.models.config import DecoderConfig, ModelConfigError, fields_of, number
from dspark.models.families.family import Fields, ModelFamily
from dspark.models.files import gguf_keys

_ROPE_FREQUENCIES_TENSOR = "rope_freqs.weight"
_SHORT_FACTORS_TENSOR = "rope_factors_short.weight"
ROPE_TENSORS = frozenset({_ROPE_FREQUENCIES_TENSOR, _SHORT_FACTORS_TENSOR, "rope_factors_long.weight"})
"""The tensors that hold RoPE's scaling factors, and so are configuration rather than weights."""

_REQUIRED = {
    "embedding_length": "hidden_size",
    "block_count": "num_hidden_layers",
    "feed_forward_length": "intermediate_size",
    "context_length": "max_position_embeddings",
    "attention.head_count": "num_attention_heads",
    "attention.layer_norm_rms_epsilon": "rms_norm_eps",
}
_OPTIONAL = {
    "attention.head_count_kv": "num_key_value_heads",
    "attention.sliding_window": "sliding_window",
    "attention.sliding_window_pattern": "sliding_window_pattern",
    "rope.freq_base": "rope_theta",
    "rope.freq_base_swa": "rope_local_base_freq",
    "attn_logit_softcapping": "attn_logit_softcapping",
    "final_logit_softcapping": "final_logit_softcapping",
}
_PER_LAYER_KEYS = (
    "feed_forward_length",
    "expert_feed_forward_length",
    "attention.head_count",
    "attention.head_count_kv",
)
_ROPE_SCALING_FIELDS = {
    "type": "rope_type",
    "factor": "factor",
    "original_context_length": "original_max_position_embeddings",
    "yarn_beta_fast": "beta_fast",
    "yarn_beta_slow": "beta_slow",
    "yarn_truncate": "truncate",
}


@fields_of("the GGUF metadata")
def read(family: ModelFamily, prefix: str, metadata: Fields, tensors: Mapping[str, gguf.ReaderTensor]) -> DecoderConfig:
    """Read a decoder's configuration from a GGUF. Raises ModelConfigError.

    `metadata` holds the keys that begin with `prefix`, the architecture's name, with that prefix removed.
    """
    # Some converters give a list for all layers although they are alike.
    metadata = {
        key: value[0] if key in _PER_LAYER_KEYS and _is_uniform_list(value) else value
        for key, value in metadata.items()
    }
    if "expert_feed_forward_length" in metadata:  # a model whose layers all have experts may state no other width
        metadata = {"feed_forward_length": metadata["expert_feed_forward_length"], **metadata}
    _check_supported(prefix, metadata, tensors)

    raw: dict[str, Any] = {field: metadata.get(key) for key, field in (_REQUIRED | _OPTIONAL).items()}
    raw |= {field: metadata[key] for key, field in family.gguf_fields.items() if key in metadata}
    head_dim = metadata.get("attention.key_length") or raw["hidden_size"] // raw["num_attention_heads"]
    if family.mtp:  # `block_count` includes the MTP head's layers
        raw["num_hidden_layers"] -= metadata.get("nextn_predict_layers", 0)
    elif metadata.get("nextn_predict_layers"):
        raise ModelConfigError(f"{prefix}nextn_predict_layers is not supported in this architecture")
    rotary_dim = metadata.get("rope.dimension_count", head_dim)
    if family.partial_rotation:
        # The half keeps `head_dim * factor` from being rounded down to one less.
        raw["partial_rotary_factor"] = 1 if rotary_dim == head_dim else (rotary_dim + 0.5) / head_dim
    elif rotary_dim != head_dim:
        raise ModelConfigError(f"{prefix}rope.dimension_count is not {head_dim}: only whole heads are rotated")
    raw |= {
        "head_dim": head_dim,
        "vocab_size": int(tensors["token_embd.weight"].shape[1]),
        "tie_word_embeddings": "output.weight" not in tensors,
        "original_max_position_embeddings": metadata.get("rope.scaling.original_context_length"),
        "rope_scaling": read_rope_scaling(metadata, prefix),
    }
    if _SHORT_FACTORS_TENSOR in tensors:
        if raw["rope_scaling"].get("rope_type") == "linear":
            raise ModelConfigError(
                f"{prefix}rope.scaling.factor is not supported beside the tensor {_SHORT_FACTORS_TENSOR}"
            )
        raw["rope_scaling"] = {
            "rope_type": "longrope",
            "short_factor": tensors[_SHORT_FACTORS_TENSOR].data,
            "attention_factor": 1,
        }

    implied_fields = family.gguf_implied({**raw, "tensors": tensors}) if family.gguf_implied else {}
    config = family.read({**raw, **implied_fields})
    gguf_keys.check(prefix, metadata, config)
    if _ROPE_FREQUENCIES_TENSOR in tensors:
        config = rotary.scaled(config, tensors[_ROPE_FREQUENCIES_TENSOR].data)
    amplitude = number(float, f"{prefix}rope.scaling.attn_factor", metadata.get("rope.scaling.attn_factor", 1))
    return config if amplitude == 1 else rotary.scaled(config, np.ones(config.rotated_numbers // 2), amplitude)


def _check_supported(prefix: str, metadata: Fields, tensors: Mapping[str, gguf.ReaderTensor]) -> None:
    """Raise ModelConfigError if something required is missing, or if a key asks for what is not implemented."""
    for key in _REQUIRED:
        if key not in metadata:
            raise ModelConfigError(f"the GGUF metadata lacks {prefix}{key}")
    if "token_embd.weight" not in tensors or len(tensors["token_embd.weight"].shape) != 2:
        raise ModelConfigError("the GGUF lacks the matrix token_embd.weight: fetch it again")
    if not metadata.get("attention.causal", True):
        raise ModelConfigError(f"{prefix}attention.causal false is not supported: use a model that generates text")


def _is_uniform_list(value: object) -> bool:
    return isinstance(value, list) and len(set(value)) == 1


def read_rope_scaling(metadata: Fields, prefix: str) -> Fields:
    """Return the field `rope_scaling`. A factor without a type is linear; `rope.scale_linear` is its older key."""
    rope = {"rope_type": "linear", "factor": metadata.get("rope.scale_linear")}
    for key, value in metadata.items():
        group, _, name = key.rpartition(".")
        if group == "rope.scaling" and name not in ("finetuned", "attn_factor"):
            if name not in _ROPE_SCALING_FIELDS:
                raise ModelConfigError(f"{prefix}{key} is not supported: use the model's Hugging Face directory")
            rope[_ROPE_SCALING_FIELDS[name]] = value
    if rope["rope_type"] == "none" or rope["factor"] in (None, 0, 1):
        return {}
    return {"original_max_position_embeddings": metadata["context_length"], **rope}
