"""Recognises the checkpoints that are embedding models or cross-encoders, and reads those that are decoders."""

from collections.abc import Mapping
from copy import replace
from pathlib import Path
from typing import Any

from dspark.models import families
from dspark.models.config import DecoderConfig, ModelConfigError, read_json
from dspark.models.files import checkpoint_tensors, encoder_files, safetensors_file, sentence_modules, tensor_names
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.weight_files import weight_files


def is_embedding_checkpoint(folder: Path) -> bool:
    """Return whether a checkpoint gives vectors or scores instead of text. Raises ModelConfigError."""
    config_file = folder / "config.json"
    return sentence_modules.has_pooling(folder) or (config_file.is_file() and lacks_lm_head(read_json(config_file)))


def lacks_lm_head(raw: Mapping[str, Any]) -> bool:
    """Return whether a config.json is that of an encoder or a decoder which dspark knows, and which cannot generate."""
    return encoder_files.is_encoder(raw) or _with_lm_head(raw) is not raw


def _with_lm_head(raw: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a copy of a config.json with a class such as Qwen3Model renamed to Qwen3ForCausalLM, or else `raw`."""
    architecture = families.architecture_of(raw)
    language_model = f"{architecture.removesuffix('Model')}ForCausalLM"
    is_known = any(family.architecture == language_model for family in families.FAMILIES)
    return {**raw, "architectures": [language_model]} if is_known and architecture.endswith("Model") else raw


def read_config(raw: Mapping[str, Any]) -> encoder_files.EncoderConfig | DecoderConfig:
    """Read an embedding model's config.json. Raises ModelConfigError."""
    is_encoder = encoder_files.is_encoder(raw)
    config = encoder_files.read_config(raw) if is_encoder else families.from_hf(_with_lm_head(raw))
    if "AutoModel" in str(raw.get("auto_map")).replace("AutoModelFor", ""):
        has_classifier = isinstance(config, encoder_files.EncoderConfig) and config.has_classifier
        remedy = encoder_files.advise_replacement(has_classifier=has_classifier)
        raise ModelConfigError(f"its config.json has an auto_map, so it needs its own Python code: {remedy}")
    if isinstance(config, encoder_files.EncoderConfig):
        return config
    if raw.get("is_causal") is False or raw.get("use_bidirectional_attention"):
        raise ModelConfigError("it is a decoder that attends in both directions, which dspark's own engines do not")
    return replace(config, tied_embeddings=True)  # it needs no LM head


def read_decoder_tensors(folder: Path, config: DecoderConfig) -> dict[str, StoredTensor]:
    """Memory-map a decoder's tensors, and add the prefix `model.`, which a checkpoint without an LM head lacks."""
    located = {}
    for file in weight_files(folder):
        for name, tensor in safetensors_file.map_raw_tensors(file).items():
            text_name = tensor_names.unwrapped(name) or name
            if not text_name.startswith("lm_head."):
                located[f"model.{text_name.removeprefix('model.')}"] = file, tensor
    family = families.of_directory(_with_lm_head(read_json(folder / "config.json")))
    return dict(checkpoint_tensors.converted(family, config, located))
