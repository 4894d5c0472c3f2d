"""Decides whether the packed engine, whose C kernels run on CPUs, can compute a model.

`_IMPLEMENTED` lists the fields of `DecoderConfig` that the kernels obey. It is an allow list, so that a model which
uses a new field goes to the torch engine until the kernels support that field.
"""

from dataclasses import fields

from dspark.models.config import DecoderConfig
from dspark.models.engines.packed import network as packed_network

_IMPLEMENTED = frozenset(
    {
        "vocab_size",
        "hidden_size",
        "layers",
        "heads",
        "kv_heads",
        "head_dim",
        "intermediate_size",
        "rms_eps",
        "max_context",
        "tied_embeddings",
        "rope_theta",
        "rope_scaling",
        "unrotated_layers",
        "qk_norm",
        "weightless_qk_norm",
        "qkv_bias",
        "windows",
        "window_rope_theta",
        "query_scale",
        "embedding_scale",
        "embedding_norm",
        "output_norms",
        "output_norm_eps",
        "gelu",
        "unscaled_scores",
        "experts",
        "residual_scale",
        "logit_scale",
        "logit_cap",
        "output_bias",
        "sinks",
        "window_heads",
        "value_norm",
        "values_from_keys",
        "reusing_layers",
        "reusing_mlp_factor",
        "layer_input_size",
        "layer_scalars",
        "delta_net",
        "attention_gate",
        "rotary_dim",
        "mrope_section",
        "image_attention",
        "image_embedding_scale",
        "hyper_connections",
        "ngrams",
        "indexer",
        "ring_spare_tokens",
        "hadamard_rotation",
        "bos_id",
        "eos_ids",
    }
)


def obstacle(config: DecoderConfig) -> str | None:
    """Return why the packed engine cannot run this model, or None if it can."""
    if not packed_network.is_supported(config):
        return "the native pass needs the compiled library and sizes that are multiples of 32"
    used_fields = {field.name for field in fields(config) if getattr(config, field.name) != field.default}
    if unsupported_fields := sorted(used_fields - _IMPLEMENTED):
        return f"the native pass does not compute its {', '.join(unsupported_fields)}"
    if config.hyper_connections and config.hyper_connections.rank > config.hidden_size:
        return "the native pass needs an hc_lowrank of at most hidden_size"
    return None
