"""Reads the configuration and tensor names of Qwen4's dense text model, which llama.cpp does not convert.

Qwen4 adds three things to Qwen3.5, and `config.py` has their formulas:

- hyper-connections (`hc_*`): several residual streams, from which a *mixer* makes each sublayer's input
- block-sparse attention, for which an *indexer* selects the blocks of positions
- usually a sigmoid instead of SiLU as the output gate of Gated DeltaNet
"""

from copy import replace

from dspark.models.config import DecoderConfig, HyperConnections, IndexerConfig, UnsupportedError, integer
from dspark.models.families import qwen3_5
from dspark.models.families.family import Fields

_GATES = ("sigmoid", "silu")
_MIXER_PARTS = {
    "hc_norm": "norm",
    "input_mix_weight_down": "down",
    "input_mix_weight_up": "up",
    "block_inject_weight": "inject",
}
_RENAMED = {
    **{f"attn_hyper_connection.{stored}": f"attention_mixer.{part}" for stored, part in _MIXER_PARTS.items()},
    **{f"mlp_hyper_connection.{stored}": f"mlp_mixer.{part}" for stored, part in _MIXER_PARTS.items()},
    **{
        f"model.hyper_connection_mixer.{stored}.weight": f"model.head_mixer.{part}.weight"
        for stored, part in _MIXER_PARTS.items()
    },
    "self_attn.indexer.index_qk_proj": "indexer.q_and_k",
    "self_attn.indexer.q_layernorm": "indexer.q_norm",
    "self_attn.indexer.k_layernorm": "indexer.k_norm",
}


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    gate = raw.get("output_gate_type") or "silu"
    if gate not in _GATES:
        raise UnsupportedError(f"output_gate_type {gate!r} is not supported: only {' and '.join(_GATES)} are")
    if integer(raw, "indexer_kv_heads") != 1:
        raise UnsupportedError(f"indexer_kv_heads {raw['indexer_kv_heads']} is not supported: only 1 is")
    config = qwen3_5.configure(config, {**raw, "output_gate_type": None, "layer_types": _layer_types(raw)})
    return replace(
        config,
        delta_net=config.delta_net and replace(config.delta_net, sigmoid_gate=gate == "sigmoid"),
        hyper_connections=HyperConnections(streams=integer(raw, "hc_count"), rank=integer(raw, "hc_lowrank")),
        indexer=IndexerConfig(
            heads=integer(raw, "indexer_n_heads"),
            head_dim=integer(raw, "indexer_head_dim"),
            block_tokens=integer(raw, "indexer_compress_ratio"),
            budget_tokens=integer(raw, "indexer_budget"),
        ),
    )


def _layer_types(raw: Fields) -> list[str] | None:
    """Return `layer_types` as published. transformers respells the attention layers when it saves a model."""
    if raw.get("layer_types") is None:
        return None
    return ["full_attention" if kind == "indexed_attention" else kind for kind in raw["layer_types"]]


FAMILY = replace(
    qwen3_5.FAMILY,
    architecture="Qwen4ForCausalLM",
    configure=configure,
    wrappers={"Qwen4ForConditionalGeneration": "qwen4_text"},
    defaults={
        **qwen3_5.FAMILY.defaults,
        "num_key_value_heads": 2,
        "partial_rotary_factor": 1.0,
        "hc_count": 4,
        "hc_lowrank": 320,
        "indexer_n_heads": 16,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 256,
        "indexer_budget": 2048,
        "indexer_compress_ratio": 4,
    },
    renamed={**qwen3_5.FAMILY.renamed, **_RENAMED},
    gguf_architectures=(),
)
