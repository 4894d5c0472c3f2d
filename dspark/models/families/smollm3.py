"""The SmolLM3 family: a Llama in which every fourth layer has no rotary embedding."""

from copy import replace

from dspark.models.config import DecoderConfig, ModelConfigError, positive
from dspark.models.families.family import Fields, ModelFamily, refuse_windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    refuse_windows(raw)
    layers = range(config.layers)
    interval = positive(raw, "no_rope_layer_interval", 4)
    # Despite its name, the list has 1 for a layer with RoPE.
    has_rope = raw.get("no_rope_layers") or [(layer + 1) % interval for layer in layers]
    if len(has_rope) < config.layers:
        raise ModelConfigError(f"no_rope_layers has {len(has_rope)} entries for {config.layers} layers")
    return replace(config, unrotated_layers=tuple(layer for layer in layers if not has_rope[layer]))


FAMILY = ModelFamily(
    "SmolLM3ForCausalLM",
    configure,
    defaults={"rope_theta": 2e6, "tie_word_embeddings": True, "num_key_value_heads": 4},
    gguf_architectures=("smollm3",),
    gguf_paired=True,
)
