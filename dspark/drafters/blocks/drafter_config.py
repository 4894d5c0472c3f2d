"""Parses and validates the config.json of a DSpark or DFlash drafter.

Both read hidden states of the target (*taps*), and draft a *block* of tokens in one pass, from the anchor and mask
tokens. DSpark adds a *Markov head*, a low-rank bigram bias W2 @ W1[previous token], and a *confidence head* that
estimates acceptance. `on_torch/drafter.py` has the formulas. `drafter_layouts` first converts each trainer's format to
the fields of the published `Qwen3DSparkModel` checkpoints, which are the *native layout*.

A misread field does not crash a drafter, but can halve its acceptance rate. So anything ambiguous is
refused with the field's name, and so is every field that `known_fields` does not list.

These are refused too:

- other `architectures`, `quantization_config`, biases or a `mask_embedding.pt`
- `logit_scale`, or soft-capping in a Qwen3 DSpark drafter
- interleaved RoPE, latent attention, attention sinks or `attention_value_scale`
- `fc_norm`, and a convolution or a selector outside DFlash 2
- `log_snr_conditioning`, gated queries, or a `dflash_query_causal` that another field contradicts
- Gemma's experts or per-layer embeddings
- a config from which `sample_from_anchor` cannot be inferred
"""

from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from dspark.drafters import unknown
from dspark.drafters.blocks.drafter_layouts import ARCHITECTURE, DFLASH, DFLASH2, GEMMA4, native_fields
from dspark.drafters.blocks.known_fields import find_unknown
from dspark.drafters.draft_window import MIN_DRAFT_WINDOW
from dspark.models import rotary
from dspark.models.config import (
    DecoderConfig,
    ModelConfigError,
    RopeScaling,
    TargetSizes,
    add_path_to_errors,
    check_sizes,
    fields_of,
    integer,
    positive,
    read_json,
)
from dspark.models.description import EMBEDDING_TAP, TapStreams
from dspark.models.files.weight_files import MASK_EMBEDDING

MARKOV_HEADS = ("vanilla", "gated", "rnn")
MAX_BLOCK = 32
_TAP_STREAMS_BY_FIELD: dict[str, dict[str, TapStreams]] = {
    "aux_hidden_state": {"hc_mix": "mixed"},  # of Speculators
    "feature_tap_mode": {"attn_mix": "mixed", "hc_mean": "mean"},  # of DFlash
    "target_feature_tap": {"attn_input": "mixed", "layer_input": "mean"},  # of a GGUF
}


class ConvolutionConfig(NamedTuple):
    """The sizes of DFlash 2's convolution. `rows` is its kernel size, and `group` features share a dynamic weight."""

    rows: int
    group: int


class SelectorConfig(NamedTuple):
    """The sizes of DFlash 2's selector, which rescores a position's top `candidates` with a term of low `rank`."""

    rank: int
    candidates: int


@dataclass(frozen=True, slots=True)
class DrafterConfig:
    """The sizes and conventions of a drafter.

    `target_layer_ids` are the zero-based, increasing indices of the target layers whose outputs are the taps. The
    embedding is layer -1, and the last layer's output is taken before the final norm. `num_target_layers` is 0 if the
    checkpoint does not say. `block_size` is the number of drafts in a block, and so the largest depth.

    `draft_vocab_size` is the number of rows of lm_head and of the Markov head's W2. `vocab_size` is the target's, and
    indexes W1 and the embedding. `markov_rank` is 0 without a Markov head, as in DFlash.
    """

    hidden_size: int
    layers: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate_size: int
    vocab_size: int
    draft_vocab_size: int
    rms_eps: float
    rope_theta: float
    max_context: int
    target_layer_ids: tuple[int, ...]
    num_target_layers: int
    mask_token_id: int
    block_size: int
    markov_rank: int
    confidence_head: bool
    confidence_with_markov: bool
    target_hidden_size: int | None = None
    """The target's hidden size if it differs from the drafter's, which then brings its own embedding and LM head."""
    markov_head: str = "vanilla"
    first_row: int = 0
    """The position in a block that makes the first draft: 0 for the anchor's, or 1 for the first mask token's."""
    windows: tuple[int, ...] = ()
    """The sliding window of each layer, in tokens before the anchor, or 0 for full attention. Empty if all are 0."""
    causal: tuple[int, ...] = ()
    """The layers whose attention is causal within a block."""
    rope_scaling: RopeScaling | None = None
    window_slides: bool = False
    """Whether the window is measured from each position of a block, instead of from the anchor."""
    embedding_scale: float = 1.0
    scales_like_target: bool = False
    """Whether the config states no embedding scale, so that the target's applies, as it did in training."""
    logit_multiplier: float = 1.0
    logit_cap: float | None = None
    convolution: ConvolutionConfig | None = None
    selector: SelectorConfig | None = None
    gemma: bool = False
    """Whether layers are Gemma 4's, with post-norms, normed values, unscaled scores, GELU and an output scale."""
    values_from_keys: bool = False
    norm_offset: float = 0.0
    """What is added to the stored weight of every norm. `StoredDrafter` adds it, so that no engine needs to."""
    tap_streams: TapStreams | None = None
    """What a tap of a target with several residual streams is, if the config says so."""
    reach: int | None = None
    """The trained context length, which is the default draft context window. Only `dspark train` states one."""

    def __post_init__(self) -> None:
        check_sizes(num_hidden_layers=self.layers)  # the other sizes are checked by the `DecoderConfig` for RoPE
        self._check_taps()
        self._check_attention()
        self._check_markov_head()
        self._check_vocabulary()
        self._check_dflash2()

    def _check_taps(self) -> None:
        taps = self.target_layer_ids
        if not taps or list(taps) != sorted(set(taps)):
            raise ModelConfigError(f"target_layer_ids {list(taps)} must be a non-empty strictly increasing list")
        if taps[0] < EMBEDDING_TAP:
            raise ModelConfigError(f"target_layer_ids {list(taps)} must not be below {EMBEDDING_TAP}, the embedding")
        if self.num_target_layers and taps[-1] >= self.num_target_layers:
            raise ModelConfigError(
                f"target_layer_ids {list(taps)} go beyond the target's last layer, {self.num_target_layers - 1}: "
                "use a drafter trained for this target"
            )

    def _check_attention(self) -> None:
        if self.kv_heads < 1 or self.heads % self.kv_heads:
            raise ModelConfigError(
                f"num_attention_heads {self.heads} is not a multiple of num_key_value_heads {self.kv_heads}"
            )
        if not 1 <= self.block_size <= MAX_BLOCK:
            raise ModelConfigError(f"block_size {self.block_size} must lie in [1, {MAX_BLOCK}]")
        if self.reach is not None and self.reach < MIN_DRAFT_WINDOW:
            raise ModelConfigError(f"reach {self.reach} must be at least {MIN_DRAFT_WINDOW}, or left out")

    def _check_markov_head(self) -> None:
        min_rank = 1 if self.confidence_head and self.confidence_with_markov else 0
        if self.markov_rank < min_rank:
            raise ModelConfigError(
                f"markov_rank {self.markov_rank} must be positive, or 0 without confidence_head_with_markov"
            )
        if self.markov_head not in MARKOV_HEADS:
            raise ModelConfigError(f"markov_head_type {self.markov_head!r} is none of {', '.join(MARKOV_HEADS)}")
        if self.markov_head == "rnn" and self.first_row:
            raise ModelConfigError("markov_head_type 'rnn' is supported only with sample_from_anchor true")

    def _check_vocabulary(self) -> None:
        if not 0 <= self.mask_token_id < self.vocab_size:
            raise ModelConfigError(f"mask_token_id {self.mask_token_id} is outside the vocabulary {self.vocab_size}")
        if not 1 <= self.draft_vocab_size <= self.vocab_size:
            raise ModelConfigError(f"draft_vocab_size {self.draft_vocab_size} must lie in [1, {self.vocab_size}]")

    def _check_dflash2(self) -> None:
        if self.convolution and self.hidden_size % self.convolution.group:
            raise ModelConfigError(f"conv_group_size {self.convolution.group} must divide {self.hidden_size}")
        if self.selector and self.draft_vocab_size != self.vocab_size:
            raise ModelConfigError("draft_vocab_size is not supported with DFlash 2's selector: use one without it")
        if self.selector and self.selector.candidates > self.vocab_size:
            raise ModelConfigError(f"selector_top_k {self.selector.candidates} is more than {self.vocab_size} tokens")

    @property
    def tap_width(self) -> int:
        """The number of features in one token's concatenated taps."""
        return len(self.target_layer_ids) * self.tap_size

    @property
    def tap_size(self) -> int:
        """The width of one tap, which is the target's hidden size."""
        return self.target_hidden_size or self.hidden_size

    @property
    def block_rows(self) -> int:
        """The number of input positions of a block: the anchor and the mask tokens after it."""
        return self.first_row + self.block_size

    @property
    def sliding_window(self) -> int | None:
        """The largest sliding window, or None if any layer attends to the whole context."""
        return max(self.windows) if self.windows and all(self.windows) else None

    @property
    def is_plain_qwen3(self) -> bool:
        """Whether layers, embedding and base logits are Qwen3's, without any addition."""
        scaled = self.embedding_scale != 1 or self.logit_multiplier != 1 or self.logit_cap
        return not (scaled or self.gemma or self.convolution or self.selector)

    def check_trainable(self, purpose: str) -> None:
        """Raise ModelConfigError, naming the field, for a feature that can be served but that `dspark train` lacks."""
        for name, is_unsupported in (
            ("architectures", not self.is_plain_qwen3),
            ("markov_rank", not self.markov_rank),
            ("markov_head_type", self.markov_head != "vanilla"),
            ("window_slides", self.windows and self.window_slides),
            ("rope_type", self.rope_scaling),
        ):
            if is_unsupported:
                raise ModelConfigError(f"{purpose} does not support this drafter's {name}: use one of `dspark train`")

    def check_plain(self, purpose: str, remedy: str) -> None:
        """Raise ModelConfigError as `check_trainable` does, and for windows, causal layers or a `first_row`."""
        self.check_trainable(purpose)
        for name, is_unsupported in (
            ("sample_from_anchor", self.first_row),
            ("sliding_window", self.windows),
            ("is_causal", self.causal),
        ):
            if is_unsupported:
                raise ModelConfigError(f"{purpose} does not support this drafter's {name}: {remedy}")

    def to_json(self) -> dict[str, Any]:
        """Return the contents of a config.json in the native layout."""
        self.check_trainable("writing a checkpoint")
        return {
            "architectures": [ARCHITECTURE],
            "model_type": "qwen3",
            "hidden_size": self.hidden_size,
            **({"target_hidden_size": self.target_hidden_size} if self.target_hidden_size else {}),
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.kv_heads,
            "head_dim": self.head_dim,
            "intermediate_size": self.intermediate_size,
            "hidden_act": "silu",
            "vocab_size": self.vocab_size,
            "draft_vocab_size": self.draft_vocab_size,
            "max_position_embeddings": self.max_context,
            **({"reach": self.reach} if self.reach else {}),
            "rms_norm_eps": self.rms_eps,
            "rope_parameters": {"rope_theta": self.rope_theta, "rope_type": "default"},
            **self._attention_fields(),
            "attention_bias": False,
            "tie_word_embeddings": False,
            "num_target_layers": self.num_target_layers,
            "target_layer_ids": list(self.target_layer_ids),
            "mask_token_id": self.mask_token_id,
            "block_size": self.block_rows,
            "num_anchors": 512,  # a training setting of DeepSpec, whose loader requires the field
            "sample_from_anchor": self.first_row == 0,
            "markov_rank": self.markov_rank,
            "markov_head_type": "vanilla",
            "enable_confidence_head": self.confidence_head,
            "confidence_head_with_markov": self.confidence_with_markov,
            "dtype": "bfloat16",
        }

    def _attention_fields(self) -> dict[str, Any]:
        """Return the fields of config.json that `_with_attention` reads."""
        windows = self.windows or (0,) * self.layers
        fields: dict[str, Any] = {"layer_types": ["sliding_attention" if w else "full_attention" for w in windows]}
        if self.windows:
            fields |= {"use_sliding_window": True, "sliding_window": max(windows)}
        # Without `is_causal`, the layers with a window are the causal ones.
        if self.causal != tuple(layer for layer, window in enumerate(windows) if window):
            fields["is_causal"] = bool(self.causal)
        return fields

    @property
    def decoder(self) -> DecoderConfig:
        """The config of an ordinary decoder with the drafter's sizes."""
        sizes = self.vocab_size, self.hidden_size, self.layers, self.heads, self.kv_heads, self.head_dim
        other_sizes = self.intermediate_size, self.rms_eps, self.max_context
        return DecoderConfig(*sizes, *other_sizes, False, rope_theta=self.rope_theta, rope_scaling=self.rope_scaling)

    def check_target(self, target: DecoderConfig | TargetSizes) -> None:
        """Refuse a target that this drafter was not made for. Raises ModelConfigError naming the field."""
        for name, drafter_value, target_value in (
            ("target_hidden_size" if self.target_hidden_size else "hidden_size", self.tap_size, target.hidden_size),
            ("vocab_size", self.vocab_size, target.vocab_size),
            ("num_target_layers", self.num_target_layers or target.layers, target.layers),
        ):
            if drafter_value != target_value:
                raise ModelConfigError(
                    f"the drafter's {name} is {drafter_value}, the target's is {target_value}: "
                    "use a drafter trained for this target"
                )
        replace(self, num_target_layers=target.layers)  # `__post_init__` checks the taps against this depth.


_SUPPORTED_VALUES = {
    "attention_bias": False,
    "mlp_bias": False,
    "hidden_act": "silu",
    "logit_scale": 1,
    "rope_is_neox_style": True,
    "final_logit_softcapping": None,
    "attn_logit_softcapping": None,
    "quantization_config": None,
    "quantization": None,
    "dspark_bonus_anchor": False,
    "input_embedding_scale": 1,
    "output_multiplier": 1,
    "is_neox_style": True,
    "attention_sink_bias": False,
    "add_swa_attention_sink_bias": False,
    "attention_value_scale": 1,
    "use_aux_hidden_state": True,
    "log_snr_conditioning": False,
    "enable_qwen35_gated_q_proj": False,
    "mla_use_output_gate": False,
    "fc_norm": False,
    "selector_softcap_mode": "before_correction",
}
"""The only supported value of each field that would change the arithmetic."""
_SUPPORTED_IN_GEMMA = {
    "hidden_activation": "gelu_pytorch_tanh",
    "enable_moe_block": False,
    "hidden_size_per_layer_input": 0,
    "use_double_wide_mlp": False,
}
_SUPPORTED_OUTSIDE_GEMMA = {"hidden_activation": "silu", "attention_k_eq_v": False}
_DFLASH2_SIZES = ("conv_kernel_size", "conv_group_size", "selector_rank", "selector_top_k")
_SCALE_FIELDS = ("input_embedding_scale", "output_multiplier", "final_logit_softcapping")


def from_json(raw: Mapping[str, Any]) -> DrafterConfig:
    """Read a config.json of any layout. Raises ModelConfigError naming the missing or refused field."""
    with fields_of("the drafter's config.json"):
        if isinstance(layers := raw.get("num_hidden_layers"), int):
            check_sizes(num_hidden_layers=layers)  # before a converter allocates lists of this length
        fields = native_fields(raw)
        architecture = (fields.get("architectures") or [""])[0]
        _check_supported(fields, architecture)
        config = _with_additions(_read_sizes(fields), fields, architecture)
        config = _with_rope(_with_attention(config, fields), fields)
        unknown.refuse_fields(find_unknown(raw, {*_SUPPORTED_VALUES, *_SUPPORTED_IN_GEMMA}))
        return config


def _check_supported(fields: Mapping[str, Any], architecture: str) -> None:
    """Refuse a value of a known field that dspark does not compute in this architecture."""
    supported_values = _SUPPORTED_VALUES | (_SUPPORTED_IN_GEMMA if architecture == GEMMA4 else _SUPPORTED_OUTSIDE_GEMMA)
    if architecture != DFLASH2:
        supported_values |= {"conv_kernel_size": 0, "selector_rank": 0}
    if fields.get("attention_mode") != "mha":  # which is GQA with a key for each head
        supported_values["attention_mode"] = "gqa"
    supported_scales = _SCALE_FIELDS if architecture in (DFLASH, DFLASH2, GEMMA4) else ()
    for name, value in supported_values.items():
        if name not in supported_scales and fields.get(name) not in (None, value):
            remedy = "use one without it" if value is None else f"only {value!r} is"
            raise ModelConfigError(f"{name} {fields[name]!r} is not supported in a drafter: {remedy}")


def read_tap_streams(fields: Mapping[str, Any]) -> TapStreams | None:
    """Return the kind of taps that a config or a GGUF's metadata states, or None. Raises ModelConfigError."""
    for name, kinds in _TAP_STREAMS_BY_FIELD.items():
        if name in fields:
            if (value := str(fields[name])) not in kinds:
                raise ModelConfigError(f"{name} {value!r} is not supported in a drafter: use {' or '.join(kinds)}")
            return kinds[value]
    return None


def _read_first_row(raw: Mapping[str, Any]) -> int:
    """Return the position in a block that makes the first draft. SpecForge repeats it in two other fields."""
    from_anchor = raw.get("sample_from_anchor", raw.get("shift_label", True))
    if not isinstance(from_anchor, bool):
        raise ModelConfigError(f"sample_from_anchor must be true or false, it is {from_anchor!r}")
    first_row = 0 if from_anchor else 1
    for name, implied_value in (("shift_label", from_anchor), ("gamma", integer(raw, "block_size") - first_row)):
        if raw.get(name, implied_value) != implied_value:
            raise ModelConfigError(
                f"{name} is {raw[name]!r}, and block_size with sample_from_anchor implies {implied_value}: "
                "correct the wrong one"
            )
    return first_row


def _read_sizes(raw: Mapping[str, Any]) -> DrafterConfig:
    first_row = _read_first_row(raw)
    has_target_width = raw.get("target_hidden_size") in (None, raw["hidden_size"])
    return DrafterConfig(
        hidden_size=integer(raw, "hidden_size"),
        layers=integer(raw, "num_hidden_layers"),
        heads=integer(raw, "num_attention_heads"),
        kv_heads=integer(raw, "num_key_value_heads"),
        head_dim=integer(raw, "head_dim"),
        intermediate_size=integer(raw, "intermediate_size"),
        vocab_size=integer(raw, "vocab_size"),
        draft_vocab_size=int(raw.get("draft_vocab_size") or raw["vocab_size"]),
        rms_eps=float(raw["rms_norm_eps"]),
        rope_theta=float((raw.get("rope_parameters") or {}).get("rope_theta") or raw["rope_theta"]),
        max_context=integer(raw, "max_position_embeddings"),
        target_layer_ids=tuple(int(i) for i in raw["target_layer_ids"]),
        num_target_layers=integer(raw, "num_target_layers"),
        mask_token_id=integer(raw, "mask_token_id"),
        block_size=integer(raw, "block_size") - first_row,
        markov_rank=integer(raw, "markov_rank"),
        confidence_head=bool(raw.get("enable_confidence_head", True)),
        confidence_with_markov=bool(raw.get("confidence_head_with_markov", True)),
        target_hidden_size=None if has_target_width else integer(raw, "target_hidden_size"),
        markov_head=raw.get("markov_head_type", "vanilla"),
        first_row=first_row,
        norm_offset=1.0 if raw.get("use_gemma_norm") else 0.0,
        tap_streams=read_tap_streams(raw),
        reach=None if raw.get("reach") is None else integer(raw, "reach"),
    )


def _with_additions(config: DrafterConfig, raw: Mapping[str, Any], architecture: str) -> DrafterConfig:
    """Add the features in which DFlash, DFlash 2 and Gemma 4 differ from Qwen3's layers."""
    config = replace(
        config,
        embedding_scale=positive(raw, "input_embedding_scale", 1.0),
        scales_like_target=bool(raw.get("scales_like_target")),
        logit_multiplier=positive(raw, "output_multiplier", 1.0),
        logit_cap=positive(raw, "final_logit_softcapping") if raw.get("final_logit_softcapping") else None,
    )
    if architecture == GEMMA4:
        return replace(config, gemma=True, values_from_keys=bool(raw.get("attention_k_eq_v")))
    if architecture != DFLASH2:
        return config
    sizes = {name: integer(raw, name) for name in _DFLASH2_SIZES}
    for name, size in sizes.items():
        if size < 1:
            raise ModelConfigError(f"{name} {size} must be positive")
    rows, group, rank, candidates = sizes.values()
    return replace(config, convolution=ConvolutionConfig(rows, group), selector=SelectorConfig(rank, candidates))


def _with_attention(config: DrafterConfig, raw: Mapping[str, Any]) -> DrafterConfig:
    """Add the sliding windows and the causal layers.

    Without `is_causal`, layers with a window are causal and the others are not, as in vLLM and Speculators.
    `sliding_window_non_causal` makes those with a window bidirectional too.
    """
    layer_types = raw.get("layer_types") or []
    sliding_layers = tuple(layer for layer, layer_type in enumerate(layer_types) if layer_type == "sliding_attention")
    unknown_types = set(layer_types) - {"full_attention", "sliding_attention"}
    if unknown_types or (sliding_layers and len(layer_types) != config.layers):
        raise ModelConfigError(f"layer_types must say full_attention or sliding_attention for {config.layers} layers")
    if sliding_layers:
        window = int(positive(raw, "sliding_window"))
        windows = tuple(window if layer in sliding_layers else 0 for layer in range(config.layers))
        config = replace(config, windows=windows, window_slides=bool(raw.get("window_slides")))
    if raw.get("is_causal") is None:
        return replace(config, causal=() if raw.get("sliding_window_non_causal") else sliding_layers)
    return replace(config, causal=tuple(range(config.layers)) if raw["is_causal"] else ())


def _with_rope(config: DrafterConfig, raw: Mapping[str, Any]) -> DrafterConfig:
    """Add RoPE scaling, which is read as for a target.

    `partial_rotary_factor` is ignored. It is left over from the target's config, and trainers rotate whole heads.
    SpecForge writes YaRN's `attention_factor` under SGLang's name, `attn_factor`.
    """
    proportional = config.gemma and raw["rope_parameters"].get("rope_type") == "proportional"
    whole_heads = {**(raw.get("rope_scaling") or {}), "partial_rotary_factor": 1.0}
    if amplitude := {**raw.get("rope_parameters", {}), **whole_heads}.get("attn_factor"):
        whole_heads["attention_factor"] = amplitude
    rope_config = rotary.configured(config.decoder, {**raw, "rope_scaling": None if proportional else whole_heads})
    return replace(config, rope_scaling=rope_config.rope_scaling, max_context=rope_config.max_context)


def read(directory: Path) -> DrafterConfig:
    """Read the config.json in a drafter's directory. Raises ModelConfigError."""
    file = directory / "config.json"
    if not file.is_file():
        raise ModelConfigError(f"{directory} has no config.json: give a drafter directory written by `dspark train`")
    if (directory / MASK_EMBEDDING).exists():
        raise ModelConfigError(
            f"{directory} has a {MASK_EMBEDDING}, a pickle, which is never loaded: use another drafter"
        )
    with add_path_to_errors(file):
        return from_json(read_json(file))
