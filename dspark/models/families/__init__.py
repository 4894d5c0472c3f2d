"""The registry of the model families that dspark's packed (CPU) and torch engines compute.

A *family*, such as Llama or Qwen3, turns a config.json or a GGUF's metadata into a `DecoderConfig`. A *wrapper* is a
multimodal architecture with a family's text model inside. `raw` is a parsed config.json. Models of other families need
llama.cpp, so a refusal says whether a GGUF would run.

To add a family, write a module here that defines `FAMILY`, and list it in `_MODULES`.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from dspark.models.config import DecoderConfig, ModelConfigError, UnsupportedError, UnsupportedQuantizationError
from dspark.models.families import gguf_advice, quantization_config
from dspark.models.families.family import ModelFamily

_MODULES = (
    "llama",
    "mistral",
    "qwen2",
    "qwen3",
    "qwen2_moe",
    "qwen3_moe",
    "qwen3_5",
    "qwen3_5_moe",
    "qwen4",
    "qwen4_moe",
    "smollm3",
    "gemma3",
    "gemma4",
    "phi3",
    "granite",
    "gpt_oss",
    "muse_glimmer",
)

FAMILIES: tuple[ModelFamily, ...] = tuple(import_module(f"{__name__}.{module}").FAMILY for module in _MODULES)
_FAMILY_BY_HF_ARCHITECTURE = {
    name: family for family in FAMILIES for name in (family.architecture, *family.aliases, *family.wrappers)
}
_WRAPPER_FIELDS = ("quantization_config", "image_token_id")
"""The fields that a text model needs, and that only its multimodal wrapper states."""


def architecture_of(raw: Mapping[str, Any]) -> str:
    """Return the first entry of a config.json's `architectures`, or "?" if it has none."""
    names = raw.get("architectures") or ["?"]
    return str(names[0]) if isinstance(names, list) else "?"


def of_directory(raw: Mapping[str, Any]) -> ModelFamily:
    """Return the family that a config.json names. Raises ModelConfigError."""
    architecture = architecture_of(raw)
    if architecture == "DeepseekV4ForCausalLM":
        raise ModelConfigError(
            f"architectures {architecture!r} is not computed by dspark's own engine: let vLLM serve it, with "
            f"`dspark worker` as its drafter (docs/guides/vllm.md); {_gguf_advice(raw)}"
        )
    if architecture not in _FAMILY_BY_HF_ARCHITECTURE:
        raise UnsupportedError(f"architectures {architecture!r} is not supported in safetensors; {_gguf_advice(raw)}")
    return _FAMILY_BY_HF_ARCHITECTURE[architecture]


def _gguf_advice(raw: Mapping[str, Any], *, is_only_quantized: bool = False) -> str:
    """Say whether a GGUF of a refused checkpoint would run. The converter also reads a wrapper's text model."""
    if other_task := gguf_advice.advise_on_other_task(architecture_of(raw)):
        return other_task
    configs = [part for part in (raw, raw.get("text_config")) if isinstance(part, Mapping)]
    family = _FAMILY_BY_HF_ARCHITECTURE.get(architecture_of(raw))
    is_convertible = any(gguf_advice.is_convertible(architecture_of(config)) for config in configs)
    is_own_family = bool(family and family.gguf_architectures)
    # A family's GGUF needs llama.cpp too if the refused field changes its arithmetic, and not just its storage.
    needs_llama = not (is_own_family and is_only_quantized)
    return gguf_advice.advice(has_gguf=is_convertible or is_own_family, needs_llama=needs_llama)


def defaults_of(raw: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the family's defaults for the fields that a config.json omits, or none for an unknown family."""
    family = _FAMILY_BY_HF_ARCHITECTURE.get(architecture_of(raw))
    return family.defaults if family else {}


def is_wrapper(raw: Mapping[str, Any]) -> bool:
    """Whether a config.json describes a multimodal model around a text model of a known family."""
    family = _FAMILY_BY_HF_ARCHITECTURE.get(architecture_of(raw))
    return family is not None and architecture_of(raw) in family.wrappers


def of_gguf(architecture: str) -> ModelFamily:
    """Return the family of a GGUF's architecture. Raises ModelConfigError."""
    known = {name: family for family in FAMILIES for name in family.gguf_architectures}
    if architecture not in known:
        raise UnsupportedError(
            f"general.architecture {architecture!r} is not supported: the target must be one of {', '.join(known)}"
        )
    return known[architecture]


def has_mtp(architecture: str) -> bool:
    """Return whether dspark runs the MTP head of this architecture, as config.json or a GGUF names it."""
    gguf_families = (candidate for candidate in FAMILIES if architecture in candidate.gguf_architectures)
    family = _FAMILY_BY_HF_ARCHITECTURE.get(architecture) or next(gguf_families, None)
    return family is not None and family.mtp


def from_hf(raw: Mapping[str, Any]) -> DecoderConfig:
    """Read a config.json. Raises ModelConfigError naming a field that is missing or asks for what is not computed."""
    family = of_directory(raw)
    with _advising_a_gguf(raw):
        return _read_text_model(family, raw)


def check_modelopt_file(directory: Path, raw: Mapping[str, Any]) -> None:
    """Raise ModelConfigError if ModelOpt's hf_quant_config.json states an unsupported quantisation."""
    with _advising_a_gguf(raw):
        quantization_config.schemes_of_modelopt_file(directory)


@contextmanager
def _advising_a_gguf(raw: Mapping[str, Any]) -> Iterator[None]:
    """Add to the refusal of a checkpoint whether a GGUF of it would run."""
    try:
        yield
    except UnsupportedError as error:  # a damaged file needs no other format
        is_only_quantized = isinstance(error, UnsupportedQuantizationError)
        raise ModelConfigError(f"{error}; {_gguf_advice(raw, is_only_quantized=is_only_quantized)}") from None


def _read_text_model(family: ModelFamily, raw: Mapping[str, Any]) -> DecoderConfig:
    if (text_model_type := family.wrappers.get(architecture_of(raw))) is None:
        return family.read(raw)
    if not isinstance(text_config := raw.get("text_config"), dict):
        raise ModelConfigError("config.json lacks the field 'text_config': is this a complete model?")
    if text_config.get("model_type", text_model_type) != text_model_type:
        raise UnsupportedError(
            f"text_config.model_type {text_config['model_type']!r} is not supported: only {text_model_type} is"
        )
    return family.read({field: raw.get(field) for field in _WRAPPER_FIELDS} | text_config)
