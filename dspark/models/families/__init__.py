"""The register of target families. To add one, write a module here that defines `FAMILY`, and name it below."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.families.family import Family

_MODULES = ("llama", "mistral", "qwen2", "qwen3", "smollm3", "gemma3", "phi3")

FAMILIES: tuple[Family, ...] = tuple(import_module(f"{__name__}.{module}").FAMILY for module in _MODULES)


def of_directory(raw: Mapping[str, Any]) -> Family:
    """The family that a config.json names. Raises ModelConfigError."""
    known = {family.architecture: family for family in FAMILIES}
    names = raw.get("architectures") or ["?"]
    architecture = str(names[0]) if isinstance(names, list) else "?"
    if architecture == "DeepseekV4ForCausalLM":
        raise ModelConfigError(
            f"architectures {architecture!r} is not computed by dspark's own engine: let vLLM serve it, with "
            "`dspark worker` as its drafter (docs/guides/deepseek-v4.md)"
        )
    return _find(known, "architectures", architecture)


def of_gguf(architecture: str) -> Family:
    """The family that a GGUF names. Raises ModelConfigError."""
    known = {family.gguf_architecture: family for family in FAMILIES if family.gguf_architecture}
    return _find(known, "general.architecture", architecture)


def from_hf(raw: Mapping[str, Any]) -> DecoderConfig:
    """Read a config.json. Raises ModelConfigError naming a field that is missing or asks for what is not computed."""
    return of_directory(raw).read(raw)


def _find(known: Mapping[str, Family], field: str, name: str) -> Family:
    if name not in known:
        raise ModelConfigError(f"{field} {name!r} is not supported: the target must be one of {', '.join(known)}")
    return known[name]
