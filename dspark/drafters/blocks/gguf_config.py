"""Reads the `DrafterConfig` of a DSpark or DFlash drafter from a GGUF of llama.cpp's architecture `dflash`.

These drafters compute a *block* of draft positions in one pass. `drafter_config.py` explains the fields.

One architecture name covers DSpark, DFlash, DFlash 2 and Gemma 4's DSpark, and the tensors tell them apart. Where a key
is missing, the default is llama.cpp's, which can differ from config.json's default:

- A sliding window is measured from each position of a block, also in DSpark.
- No layer is causal within a block, not even a layer with a window.
- A block's first position produces a draft in DSpark, and never in DFlash.

llama.cpp applies `logit_scale` and the soft cap only in DFlash 2, since they change no greedy draft of DFlash. Here
they always apply, because drafts are sampled.

A file with any feature that `DrafterConfig` cannot express is refused, so that llama.cpp computes it instead.
"""

from collections.abc import Mapping
from copy import replace
from typing import Any

import numpy as np

from dspark.drafters.blocks.drafter_config import ConvolutionConfig, DrafterConfig, SelectorConfig
from dspark.drafters.unknown import unknown_fields
from dspark.models import rotary
from dspark.models.config import ModelConfigError, fields_of, integer, positive
from dspark.models.files import hadamard
from dspark.models.files.gguf_config import read_rope_scaling
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.stored_tensor import as_floats

PREFIX = "dflash."
FREQUENCY_DIVISORS = "rope_freqs.weight"
DRAFT_IDS = "d2t"
"""The tensor ("draft to target") with the target's id of each draft id. In safetensors, it holds offsets instead."""
_DEFAULT_BLOCK_ROWS = 16
_DEFAULT_ROPE_THETA = 10_000.0
_KNOWN_KEYS = frozenset(
    """
    attention.causal attention.head_count attention.head_count_kv attention.key_length attention.layer_norm_epsilon
    attention.layer_norm_rms_epsilon attention.scale attention.sliding_window attention.sliding_window_pattern
    attention.value_length attention.value_scale block_count block_size context_length conv_group_size conv_kernel_size
    embedding_length embedding_scale feed_forward_length final_logit_softcapping has_confidence_head hidden_activation
    logit_scale rope.dimension_count rope.dimension_sections rope.freq_base rope.freq_base_swa rope.scale_linear
    sample_from_anchor selector_rank selector_top_k target_feature_tap target_hidden_size target_layers vocab_size
    """.split()  # noqa: SIM905
)
"""The keys that are obeyed or checked here, that repeat what the tensors show, or that llama.cpp does not read."""
_KNOWN_PREFIXES = ("rope.scaling.", "expert_")
"""A converter copies the sizes of the target's experts. The drafter's own experts would show in its tensors."""

Metadata = Mapping[str, Any]


@fields_of("the GGUF metadata")
def read(container: GgufContainer, target_layer_ids: tuple[int, ...], vocab_size: int) -> DrafterConfig:
    """Read the config. Raises ModelConfigError, which names the key that is missing or not supported."""
    metadata = container.under(PREFIX)
    config = _read_sizes(container, metadata, target_layer_ids, vocab_size)
    config = _with_additions(config, container, metadata)
    _check_supported(config, container, metadata)
    return _with_rope(_with_attention(config, metadata), container, metadata)


def _read_sizes(
    container: GgufContainer, metadata: Metadata, target_layer_ids: tuple[int, ...], vocab_size: int
) -> DrafterConfig:
    hidden_size = integer(metadata, "embedding_length")
    heads = integer(metadata, "attention.head_count")
    metadata = {
        "attention.head_count_kv": heads,
        "attention.key_length": hidden_size // max(heads, 1),
        "block_size": _DEFAULT_BLOCK_ROWS,
        **metadata,
    }
    markov_rank = _last_dimension(container, "markov_w1.weight")
    first_row = 0 if markov_rank and metadata.get("sample_from_anchor", True) else 1
    confidence_inputs = _last_dimension(container, "conf_proj.weight")
    return DrafterConfig(
        hidden_size=hidden_size,
        layers=integer(metadata, "block_count"),
        heads=heads,
        kv_heads=integer(metadata, "attention.head_count_kv"),
        head_dim=integer(metadata, "attention.key_length"),
        intermediate_size=integer(metadata, "feed_forward_length"),
        vocab_size=vocab_size,
        draft_vocab_size=_last_dimension(container, DRAFT_IDS) or vocab_size,
        rms_eps=positive(metadata, "attention.layer_norm_rms_epsilon"),
        rope_theta=positive(metadata, "rope.freq_base", _DEFAULT_ROPE_THETA),
        max_context=integer(metadata, "context_length"),
        target_layer_ids=target_layer_ids,
        num_target_layers=0,
        mask_token_id=int(container.required("tokenizer.ggml.mask_token_id")),
        block_size=integer(metadata, "block_size") - first_row,
        markov_rank=markov_rank,
        confidence_head=confidence_inputs > 0,
        confidence_with_markov=confidence_inputs > hidden_size,
        first_row=first_row,
    )


def _last_dimension(container: GgufContainer, name: str) -> int:
    """Return the size of a tensor's last dimension, or 0 if the file lacks the tensor."""
    return int(container.tensors[name].shape[0]) if name in container.tensors else 0


def _with_additions(config: DrafterConfig, container: GgufContainer, metadata: Metadata) -> DrafterConfig:
    """Add the features in which DFlash 2 and Gemma 4 differ from Qwen3's layers. A scale of 0 means that it is off."""

    def read_scale(key: str) -> float | None:
        return positive(metadata, key) if metadata.get(key) else None

    def read_size(key: str) -> int:
        if (size := integer(metadata, key)) < 1:
            raise ModelConfigError(f"{PREFIX}{key} {size} must be positive")
        return size

    is_gemma = "blk.0.post_attention_norm.weight" in container.tensors
    config = replace(
        config,
        embedding_scale=read_scale("embedding_scale") or 1.0,
        logit_multiplier=read_scale("logit_scale") or 1.0,
        logit_cap=read_scale("final_logit_softcapping"),
        gemma=is_gemma,
        values_from_keys=is_gemma,  # llama.cpp converts only Gemma drafters without a V projection.
    )
    if config.markov_rank or "selector_hidden.weight" not in container.tensors:
        return config
    return replace(
        config,
        convolution=ConvolutionConfig(read_size("conv_kernel_size"), read_size("conv_group_size")),
        selector=SelectorConfig(read_size("selector_rank"), read_size("selector_top_k")),
    )


def _check_supported(config: DrafterConfig, container: GgufContainer, metadata: Metadata) -> None:
    """Raise ModelConfigError for metadata that would change the computation in a way that `config` cannot express."""
    if hadamard.is_rotated(container):
        raise ModelConfigError("a Hadamard rotation of the drafter's own matrices is not supported")
    for key in unknown_fields(metadata, _KNOWN_KEYS, _KNOWN_PREFIXES):
        if metadata[key]:  # 0 switches a feature off
            raise ModelConfigError(f"{PREFIX}{key} is not supported")
    activations = ("gelu", "gelu_pytorch_tanh") if config.gemma else ("silu",)
    if (activation := metadata.get("hidden_activation", "silu")) not in activations:
        raise ModelConfigError(f"{PREFIX}hidden_activation {activation!r} is not supported in these layers")
    usual_score_scale = config.head_dim**-0.5
    for key, default, supported_value in (
        ("attention.scale", usual_score_scale, 1.0 if config.gemma else usual_score_scale),
        ("attention.value_scale", 1.0, 1.0),
        ("attention.value_length", config.head_dim, config.head_dim),
        ("rope.dimension_count", config.head_dim, config.head_dim),
    ):
        if not np.isclose(stated_value := metadata.get(key) or default, supported_value):
            raise ModelConfigError(f"{PREFIX}{key} {stated_value:g} is not supported: only {supported_value:g} is")
    # For a target with M-RoPE, the converter puts all frequencies into the section of time, which is plain RoPE.
    sections = list(metadata.get("rope.dimension_sections", ()))
    if any(sections[1:]):
        raise ModelConfigError(f"{PREFIX}rope.dimension_sections {sections} is not supported")


def _with_attention(config: DrafterConfig, metadata: Metadata) -> DrafterConfig:
    """Add the sliding windows and the causal layers."""
    if metadata.get("attention.causal"):
        config = replace(config, causal=tuple(range(config.layers)))
    if not metadata.get("attention.sliding_window"):
        return config
    window = int(positive(metadata, "attention.sliding_window"))
    pattern = metadata.get("attention.sliding_window_pattern")
    if not isinstance(pattern, list) or len(pattern) > config.layers:
        raise ModelConfigError(f"{PREFIX}attention.sliding_window_pattern must be a list for {config.layers} layers")
    if not any(pattern):
        return config
    windows = [window if has_window else 0 for has_window in pattern]
    windows += [0] * (config.layers - len(windows))
    return replace(config, windows=tuple(windows), window_slides=True)


def _with_rope(config: DrafterConfig, container: GgufContainer, metadata: Metadata) -> DrafterConfig:
    """Add RoPE scaling, which is read as in a target's GGUF."""
    decoder = rotary.configured(config.decoder, {"rope_scaling": read_rope_scaling(metadata, PREFIX)})
    if FREQUENCY_DIVISORS in container.tensors:
        decoder = rotary.scaled(decoder, as_floats(container.stored(FREQUENCY_DIVISORS)))
    if (amplitude := positive(metadata, "rope.scaling.attn_factor", 1.0)) != 1:
        decoder = rotary.scaled(decoder, np.ones(config.head_dim // 2), amplitude)
    return replace(config, rope_scaling=decoder.rope_scaling)
