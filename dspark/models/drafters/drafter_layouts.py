"""The ways in which trainers write a drafter's config.json, each turned into the fields of the native one.

A new layout is a function and a line in `LAYOUTS`. Tensors have the same names in all that are read today.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NoReturn

from dspark.models.config import ModelConfigError, integer

ARCHITECTURE = "Qwen3DSparkModel"
_SPECFORGE_ARCHITECTURES = (ARCHITECTURE, "DSparkDraftModel", "DFlashDraftModel")
_UNSTATED = {"num_target_layers": 0, "max_position_embeddings": 131072}

Fields = Mapping[str, Any]


def native_fields(raw: Fields) -> Fields:
    """Raises ModelConfigError for a layout that is not read, and KeyError for a missing field."""
    for mark, translate in LAYOUTS.items():
        if mark in raw:
            return translate(raw)
    _check_architecture(raw, (ARCHITECTURE,))
    return raw


def _speculators(raw: Fields) -> Fields:
    if (kind := raw["speculators_model_type"]) != "dspark":
        raise ModelConfigError(f"speculators_model_type {kind!r} is not supported: use a drafter of the type 'dspark'")
    fields = {**_UNSTATED, **raw["transformer_layer_config"], **raw}
    fields["head_dim"] = fields.get("head_dim") or fields["hidden_size"] // fields["num_attention_heads"]
    # Here layer i means "after i layers".
    fields["target_layer_ids"] = [layer - 1 for layer in raw["aux_hidden_state_layer_ids"]]
    if raw.get("sample_from_anchor") is None:
        fields["sample_from_anchor"] = _drafts_from_anchor(raw)
    if raw.get("sliding_window_non_causal"):
        fields.setdefault("is_causal", False)
    return fields


def _drafts_from_anchor(raw: Fields) -> bool:
    """Speculators and vLLM have opposite defaults; the number of drafts that the trainer wrote down tells."""
    methods = (raw.get("speculators_config") or {}).get("proposal_methods") or [{}]
    drafts, rows = methods[0].get("speculative_tokens"), integer(raw, "block_size")
    if drafts not in (rows, rows - 1):
        raise ModelConfigError(
            f"sample_from_anchor is missing, and speculative_tokens {drafts} with block_size {rows} does not tell: "
            "add it to config.json, true if the anchor's row drafts the first token"
        )
    return bool(drafts == rows)


def _specforge(raw: Fields) -> Fields:
    _check_architecture(raw, _SPECFORGE_ARCHITECTURES)
    nested = raw["dflash_config"]
    if (kind := nested.get("projector_type", "dspark")) != "dspark":
        raise ModelConfigError(f"dflash_config.projector_type {kind!r} is not supported: only 'dspark' is")
    for name, value in nested.items():
        if raw.get(name) not in (None, value):
            raise ModelConfigError(f"{name} is {raw[name]!r}, and {value!r} in dflash_config: remove the wrong one")
    fields = {**_UNSTATED, "is_causal": nested.get("causal"), **raw, **nested}
    if raw["architectures"][0] == "DFlashDraftModel" and not {"projector_type", "sample_from_anchor"} & fields.keys():
        raise ModelConfigError("sample_from_anchor is missing, and DFlash and DSpark differ: add it to config.json")
    return fields


def _deepseek_v4(_: Fields) -> NoReturn:
    raise ModelConfigError(
        "config.json has dspark_target_layer_ids: the DeepSeek-V4 layout (mtp.*) only runs in a worker; "
        "this command takes dense drafters in the native, Speculators and SpecForge layouts"
    )


def _check_architecture(raw: Fields, known: tuple[str, ...]) -> None:
    architecture = (raw.get("architectures") or ["?"])[0]
    if architecture not in known:
        raise ModelConfigError(f"architectures {architecture!r} is not supported: use {' or '.join(known)}")


LAYOUTS: dict[str, Callable[[Fields], Fields]] = {
    "transformer_layer_config": _speculators,
    "dflash_config": _specforge,
    "dspark_target_layer_ids": _deepseek_v4,
}
"""By the field that marks each."""
