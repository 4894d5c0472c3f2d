"""Converts each trainer's format of a drafter's config.json to the native format, as `Qwen3DSparkModel` has it.

DSpark and DFlash drafters read taps, and draft a *block* of tokens that starts at the anchor. DSpark adds a *Markov
head*, which biases each draft's logits by the token before. Speculators, SpecForge, DeepSpec, TorchSpec and Z Lab's
code train them.

To add a *layout* (format), write a converter and list it in `LAYOUTS` or `_ARCHITECTURES`. Tensor names never differ.
A misread field causes no error, only a low acceptance rate, so each converter states its exact rules.
A field that is null counts as missing, and a missing field gets the value that its trainer would use.

In the native layout, a `sliding_attention` layer sees `sliding_window` positions before the anchor, and is causal
unless `is_causal` says otherwise. In every layout, the last layer's tap is not normed. That is how vLLM gives it,
whereas the last of transformers' `hidden_states` is normed.
"""

from collections.abc import Callable, Mapping
from typing import Any, NoReturn

from dspark.models.config import ModelConfigError, integer

ARCHITECTURE = "Qwen3DSparkModel"
DFLASH = "DFlashDraftModel"
DFLASH2 = "DFlash2DraftModel"
GEMMA4 = "Gemma4DSparkModel"
_ANY_DSPARK = "DSparkDraftModel"
_SPECFORGE_ARCHITECTURES = (ARCHITECTURE, _ANY_DSPARK, DFLASH)
_NO_HEADS = {"markov_rank": 0, "enable_confidence_head": False, "sample_from_anchor": False}
_DEFAULTS = {"num_target_layers": 0, "max_position_embeddings": 131072, "rms_norm_eps": 1e-6, "rope_theta": 10_000.0}
"""The defaults of all trainers. `num_target_layers` 0 means that the config does not say."""
_HEAD_DEFAULTS = {"markov_rank": 256}
_DFLASH2_DEFAULTS = {"conv_kernel_size": 2, "conv_group_size": 16, "selector_rank": 256, "selector_top_k": 16}
"""These two hold the defaults on which Speculators and TorchSpec agree. The other trainers have none."""
_TORCHSPEC_MODEL_TYPES = ("dflash", "qwen3_dflash2", "qwen3_dspark")
_SECTIONS = ("dflash_config", "transformer_layer_config")
_SWITCHED_OFF_BY_NULL = "final_logit_softcapping"
"""The one field whose null has a meaning: in `dflash_config`, it overrides the cap that was copied from the target."""

Fields = Mapping[str, Any]


def native_fields(raw: Fields) -> Fields:
    """Convert a config to the native layout.

    Raises ModelConfigError for an unknown layout, and KeyError for a missing field.
    """
    _refuse_eagle3(raw)
    raw = _with_query_causality(_without_nulls(raw))
    if _is_torchspec(raw):
        raw = _with_torchspec_conventions(raw)
    if "specforge_artifact" in raw:
        raw = _with_specforge_conventions(raw)
    convert = next((convert for layout_key, convert in LAYOUTS.items() if layout_key in raw), None)
    convert = convert or _ARCHITECTURES[_check_architecture(raw, tuple(_ARCHITECTURES))]
    return _with_defaults(convert(raw))


def is_drafter(raw: Fields) -> bool:
    """Return whether a config describes only a drafter. DeepSeek-V4's describes a target with its drafter."""
    has_layout_key = any(key in raw for key, convert in LAYOUTS.items() if convert is not _refuse_deepseek_v4)
    return has_layout_key or str(_architecture(raw)) in _ARCHITECTURES


def is_dflash(raw: Fields) -> bool:
    """Return whether the drafter has no Markov head. DeepSpec writes such drafters as DSpark drafters of rank 0."""
    raw = _without_nulls(raw)
    nested = raw.get("dflash_config")
    fields = {**raw, **nested} if isinstance(nested, dict) else raw
    if "speculators_model_type" in raw:
        return raw["speculators_model_type"] in ("dflash", "dflash2")
    return fields.get("markov_rank") == 0 or (_architecture(raw) in (DFLASH, DFLASH2) and "markov_rank" not in fields)


def _refuse_eagle3(raw: Fields) -> None:
    """Refuse EAGLE-3, which every trainer names in the architecture, except that Speculators has a type for it."""
    if "eagle3" in f"{_architecture(raw)} {raw.get('speculators_model_type')}".lower():
        raise ModelConfigError(
            "the drafter is an EAGLE-3 checkpoint, and EAGLE-3 runs only from a GGUF, on llama.cpp: name a GGUF of it, "
            "which llama.cpp's convert_hf_to_gguf.py can write"
        )


def _without_nulls(raw: Fields) -> Fields:
    return {
        name: _without_nulls(value) if name in _SECTIONS and isinstance(value, dict) else value
        for name, value in raw.items()
        if value is not None or name == _SWITCHED_OFF_BY_NULL
    }


def _with_defaults(fields: Fields) -> Fields:
    """Fill in what a converted config lacks. A wrong guess at a size shows in the tensors' shapes."""
    heads = integer(fields, "num_attention_heads")
    defaults: dict[str, Any] = {
        "num_key_value_heads": heads,
        "head_dim": integer(fields, "hidden_size") // max(heads, 1),
    }
    if fields.get("use_sliding_window") and "sliding_window" in fields:
        # As in transformers' Qwen3, the layers from `max_window_layers` on have the window.
        first_sliding_layer = fields.get("max_window_layers", 28)
        defaults["layer_types"] = [
            "sliding_attention" if layer >= first_sliding_layer else "full_attention"
            for layer in range(integer(fields, "num_hidden_layers"))
        ]
    return {**_DEFAULTS, **defaults, **fields}


def _is_torchspec(raw: Fields) -> bool:
    has_own_field = "_torchspec_version" in raw or "target_num_hidden_layers" in raw
    return has_own_field or raw.get("model_type") in _TORCHSPEC_MODEL_TYPES


def _with_torchspec_conventions(raw: Fields) -> Fields:
    """Add TorchSpec's defaults. It exports the config that it was given, so any field may be missing.

    Its windows slide with each position, and it does not scale a borrowed embedding. Except in DFlash 2,
    `num_target_layers` counts the taps.
    """
    defaults: dict[str, Any] = {"window_slides": True, "input_embedding_scale": 1.0, "mask_token_id": 151669}
    if _architecture(raw) == DFLASH2:
        defaults |= _DFLASH2_DEFAULTS
        target_layers = raw.get("target_num_hidden_layers", raw.get("num_target_layers", 0))
    else:
        target_layers = raw.get("target_num_hidden_layers", 0)
        defaults["target_layer_ids"] = _default_tap_layers(target_layers or 36, raw.get("num_target_layers", 5))
    if _architecture(raw) not in (DFLASH, DFLASH2):
        # The block size is a setting of the run, which the export leaves out. All of TorchSpec's recipes have this one.
        defaults |= {**_HEAD_DEFAULTS, "block_size": 7}
    nested = raw.get("dflash_config", {})
    defaults = {name: value for name, value in defaults.items() if name not in nested}
    return {**defaults, **raw, "num_target_layers": target_layers}


def _with_specforge_conventions(raw: Fields) -> Fields:
    """Read what SpecForge has exported for SGLang.

    Its windows slide with each position, and it does not scale a borrowed embedding. It copies nothing from the
    target's config, so a `partial_rotary_factor` is the drafter's own.
    """
    if raw.get("partial_rotary_factor", 1) != 1:
        raise ModelConfigError(
            f"partial_rotary_factor {raw['partial_rotary_factor']!r} is not supported in a drafter: only 1 is"
        )
    return {"window_slides": True, "input_embedding_scale": 1.0, **raw}


def _with_query_causality(raw: Fields) -> Fields:
    """Convert `dflash_query_causal`, which is NVIDIA's name for `is_causal`. Refuse a config where they disagree."""
    sections = [raw, raw.get("dflash_config") or {}, raw.get("transformer_layer_config") or {}]
    if all(section.get("dflash_query_causal") is None for section in sections):
        return raw
    names = ("dflash_query_causal", "is_causal", "causal")
    causality_fields = [
        (name, section[name]) for name in names for section in sections if section.get(name) is not None
    ]
    (_, is_causal), *other_fields = causality_fields  # The first is `dflash_query_causal`.
    if not isinstance(is_causal, bool):
        raise ModelConfigError(f"dflash_query_causal must be true or false, it is {is_causal!r}")
    for name, value in other_fields:
        if value != is_causal:
            raise ModelConfigError(f"dflash_query_causal is {is_causal}, and {name} is {value!r}: remove the wrong one")
    return {**raw, "is_causal": is_causal}


def _convert_speculators(raw: Fields) -> Fields:
    """Convert Speculators' layout. Its checkpoints map draft token ids to the target's with the tensor `d2t`."""
    if (model_type := raw["speculators_model_type"]) not in ("dspark", "dflash", "dflash2"):
        raise ModelConfigError(f"speculators_model_type {model_type!r} is not supported: use dspark, dflash or dflash2")
    if model_type != "dspark":
        raw = {**_NO_HEADS, **raw, "architectures": [DFLASH2 if model_type == "dflash2" else DFLASH]}
    defaults = {**_HEAD_DEFAULTS, "block_size": 8}
    if model_type == "dflash2":
        defaults |= {**_DFLASH2_DEFAULTS, "sliding_window_non_causal": True}
    fields = {**defaults, **raw["transformer_layer_config"], **raw}
    # Speculators' layer i is the hidden state after i layers, which is the output of layer i - 1.
    fields["target_layer_ids"] = [layer - 1 for layer in raw["aux_hidden_state_layer_ids"]]
    if "sample_from_anchor" not in raw:
        fields["sample_from_anchor"] = _drafts_from_anchor(fields)
    return fields


def _drafts_from_anchor(raw: Fields) -> bool:
    """Infer `sample_from_anchor`: whether a block's first position, which holds the anchor, produces a draft.

    Speculators and vLLM have opposite defaults, so this compares the stated number of drafts with the block size.
    """
    methods = (raw.get("speculators_config") or {}).get("proposal_methods") or [{}]
    draft_count = methods[0].get("speculative_tokens")
    block_size = integer(raw, "block_size")
    if draft_count not in (block_size, block_size - 1):
        raise ModelConfigError(
            f"sample_from_anchor is missing, and speculative_tokens {draft_count} with block_size {block_size} "
            "does not tell: add it to config.json, true if the anchor's row drafts the first token"
        )
    return bool(draft_count == block_size)


def _convert_specforge(raw: Fields) -> Fields:
    """Convert SpecForge's layout, whose fields are inside `dflash_config`. A plain DFlash config has that key too."""
    if is_dflash(raw) and _architecture(raw) in (DFLASH, DFLASH2):
        return _convert_dflash(raw)
    _check_architecture(raw, _SPECFORGE_ARCHITECTURES)
    dflash_config = raw["dflash_config"]
    if (projector_type := dflash_config.get("projector_type", "dspark")) != "dspark":
        raise ModelConfigError(f"dflash_config.projector_type {projector_type!r} is not supported: only 'dspark' is")
    for name, value in dflash_config.items():
        if raw.get(name) not in (None, value):
            raise ModelConfigError(f"{name} is {raw[name]!r}, and {value!r} in dflash_config: remove the wrong one")
    fields = {"is_causal": dflash_config.get("causal"), **raw, **dflash_config}
    if _architecture(raw) == DFLASH and not {"projector_type", "sample_from_anchor", "shift_label"} & fields.keys():
        raise ModelConfigError("sample_from_anchor is missing, and DFlash and DSpark differ: add it to config.json")
    return _with_nested_windows(fields, dflash_config)


def _convert_generic(raw: Fields) -> Fields:
    """Accept native fields under the generic architecture name, if `model_type` says that the layers are Qwen3's."""
    if (model_type := raw.get("model_type")) != "qwen3":
        raise ModelConfigError(f"model_type {model_type!r} is not supported in a {_ANY_DSPARK}: only 'qwen3' is")
    return raw


def _convert_dflash(raw: Fields) -> Fields:
    """Convert Z Lab's layout. `dflash_config` overrides the top-level fields, which are mostly the target's.

    A window slides with each position. `input_embedding_scale`, `output_multiplier` and `final_logit_softcapping` are
    obeyed. Without `input_embedding_scale`, an embedding taken from a Gemma target is scaled by sqrt(hidden_size).
    """
    dflash_config = raw.get("dflash_config") or {}
    fields = {**_NO_HEADS, "block_size": 16, **raw, **dflash_config, "window_slides": True}
    projectors = (None, "dflash2") if _architecture(raw) == DFLASH2 else (None,)
    for name, supported in (("markov_rank", (0,)), ("projector_type", projectors)):
        if fields.get(name) not in supported:
            raise ModelConfigError(f"{name} {fields[name]!r} is not supported in a {_architecture(raw)}")
    if fields.get("is_causal") is None:
        fields["is_causal"] = dflash_config.get("causal")
    fields["scales_like_target"] = fields.get("input_embedding_scale") is None
    if "target_layer_ids" not in fields:
        target_layers = integer(fields, "num_target_layers")
        fields["target_layer_ids"] = _default_tap_layers(target_layers, integer(raw, "num_hidden_layers"))
    return _with_nested_windows(fields, dflash_config)


def _with_nested_windows(fields: Fields, nested: Fields) -> Fields:
    """Convert `swa_window_size` and `use_swa`, which gives every layer a window. `nested` is the `dflash_config`."""
    converted = {**fields, "sliding_window": nested.get("swa_window_size", fields.get("sliding_window"))}
    if nested.get("use_swa") and "sliding_attention" not in (fields.get("layer_types") or ()):
        converted["layer_types"] = ["sliding_attention"] * integer(fields, "num_hidden_layers")
        converted["is_causal"] = bool(fields["is_causal"])
    return converted


def _default_tap_layers(target_layers: int, taps: int) -> list[int]:
    """Return DFlash's default target layers: spread evenly from layer 1 to the third from last, or the middle one."""
    if taps == 1:
        return [target_layers // 2]
    return [round(1 + tap * (target_layers - 4) / (taps - 1)) for tap in range(taps)]


def _convert_gemma4(raw: Fields) -> Fields:
    """Convert DeepSpec's Gemma 4 layout. All layers have full attention, whose sizes are in separate fields.

    As in DeepSpec, the Markov head's bias is added after the soft cap, and only Gemma obeys `partial_rotary_factor`.
    """
    if set(raw.get("layer_types") or ()) - {"full_attention"}:
        raise ModelConfigError(f"layer_types must all be full_attention in a {GEMMA4}")
    if "global_head_dim" in raw:
        sizes = {"head_dim": raw["global_head_dim"]}
        if raw.get("attention_k_eq_v"):
            sizes["num_key_value_heads"] = raw["num_global_key_value_heads"]
    else:  # as later releases of transformers write it
        sizes, *others = raw["per_layer_config"].values() or [{}]
        if any(other != sizes for other in others):
            raise ModelConfigError("per_layer_config must give all layers the same sizes")
    rope = raw["rope_parameters"]["full_attention"]
    return {**raw, **sizes, "rope_parameters": rope, "input_embedding_scale": integer(raw, "hidden_size") ** 0.5}


def _refuse_deepseek_v4(_: Fields) -> NoReturn:
    raise ModelConfigError(
        "config.json has dspark_target_layer_ids: the DeepSeek-V4 layout (mtp.*) only runs in a worker; "
        "this command takes dense drafters in the native, Speculators and SpecForge layouts"
    )


def _architecture(raw: Fields) -> Any:
    names = raw.get("architectures")
    return names[0] if isinstance(names, list) and names else "?"


def _check_architecture(raw: Fields, supported_architectures: tuple[str, ...]) -> str:
    if (architecture := _architecture(raw)) not in supported_architectures:
        raise ModelConfigError(
            f"architectures {architecture!r} is not supported: use {' or '.join(supported_architectures)}"
        )
    return str(architecture)


_ARCHITECTURES: dict[str, Callable[[Fields], Fields]] = {
    ARCHITECTURE: dict,
    _ANY_DSPARK: _convert_generic,
    GEMMA4: _convert_gemma4,
    DFLASH: _convert_dflash,
    DFLASH2: _convert_dflash,
}
LAYOUTS: dict[str, Callable[[Fields], Fields]] = {
    "transformer_layer_config": _convert_speculators,
    "dflash_config": _convert_specforge,
    "dspark_target_layer_ids": _refuse_deepseek_v4,
}
"""The converter of each layout, by the field of config.json that identifies it."""
