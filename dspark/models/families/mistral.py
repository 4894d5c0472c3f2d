"""The Mistral family: a Llama whose layers may have a sliding window. Its GGUFs belong to the Llama family."""

from copy import replace

from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields, ModelFamily, windows


def configure(config: DecoderConfig, raw: Fields) -> DecoderConfig:
    return replace(config, windows=windows(config, raw, lambda layer: True))


FAMILY = ModelFamily(
    "MistralForCausalLM",
    configure,
    wrappers={"Mistral3ForConditionalGeneration": "mistral"},
    defaults={"sliding_window": 4096, "num_key_value_heads": 8},
)
