"""Finds the unknown fields of a DSpark or DFlash config.json, which dspark neither implements nor knows to be harmless.

Such a field is refused, because ignoring it could silently lower the acceptance rate. The search also looks inside the
sections of each layout, and the rotary parameters. A field that is null, a setting of training, and a field that
trainers copy from a Qwen or Gemma target are harmless.
"""

from collections.abc import Collection, Mapping
from typing import Any

from dspark.drafters.unknown import BOOKKEEPING_FIELDS, unknown_fields


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_IMPLEMENTED_FIELDS = _names(
    """
    attention_k_eq_v attention_mode aux_hidden_state aux_hidden_state_layer_ids block_size confidence_head_with_markov
    conv_group_size conv_kernel_size dflash_config dflash_query_causal draft_vocab_size enable_confidence_head
    feature_tap_mode gamma global_head_dim handshake head_dim hidden_size intermediate_size is_causal layer_types
    markov_head_type markov_rank mask_token_id max_position_embeddings max_window_layers num_attention_heads
    num_global_key_value_heads num_hidden_layers num_key_value_heads num_target_layers original_max_position_embeddings
    per_layer_config projector_type reach rms_norm_eps rope_parameters rope_scaling rope_theta sample_from_anchor
    selector_rank selector_top_k shift_label sliding_window sliding_window_non_causal specforge_artifact
    speculators_config speculators_model_type target_hidden_size target_layer_ids target_num_hidden_layers
    transformer_layer_config use_gemma_norm use_sliding_window vocab_size
    """
)
_IMPLEMENTED_DFLASH_FIELDS = _names("causal swa_window_size use_swa")
_TRAINING_FIELDS = _names(
    """
    confidence_head_alpha loss_decay_gamma max_anchors max_log_snr min_log_snr num_anchors speculators_version
    target_model_type target_text_model_type train_embed_tokens
    """
)
_REDUNDANT_FIELDS = _names(
    """
    dspark_fixup_head_type dspark_markov_rank eagle_aux_hidden_state_layer_ids has_embed_tokens has_lm_head mask_token
    num_aux_layers pard_token use_confidence_head
    """
)
"""The fields that repeat what another field says, or what the tensors show."""
_TARGET_FIELDS = _names(
    """
    attn_output_gate decoder_sparse_step expert_intermediate_size full_attention_interval mamba_ssm_dtype
    mlp_only_layers moe_intermediate_size norm_topk_prob num_experts num_experts_per_tok
    num_kv_shared_layers num_local_experts output_gate_type partial_rotary_factor shared_expert_intermediate_size
    top_k_experts use_bidirectional_attention vocab_size_per_layer_input
    """
)
"""The fields that are left over where a trainer has copied the config of a Qwen or Gemma target."""
_TARGET_FIELD_PREFIXES = ("linear_", "mtp_")
_ROPE_FIELDS = _names(
    """
    attention_factor attn_factor beta_fast beta_slow factor full_attention high_freq_factor long_factor low_freq_factor
    mrope_interleaved mrope_section mscale mscale_all_dim original_max_position_embeddings partial_rotary_factor
    rope_theta rope_type short_factor sliding_attention truncate type
    """
)
_NEUTRAL_VALUES = {"dspark_config": {}, "extrapolation_factor": 1, "use_fope": False}
"""The fields that SpecForge writes to switch a feature of SGLang off. With another value, they count as unknown."""


def find_unknown(raw: Mapping[str, Any], checked: Collection[str]) -> list[str]:
    """Return the path of each unknown field, like `dflash_config.NAME`. The caller enforces the fields in `checked`."""
    known = BOOKKEEPING_FIELDS.union(_IMPLEMENTED_FIELDS, _TRAINING_FIELDS, _REDUNDANT_FIELDS, _TARGET_FIELDS, checked)
    return _find_in_section(raw, known)


def _find_in_section(fields: Mapping[str, Any], known_fields: frozenset[str]) -> list[str]:
    neutral_fields = {name for name, value in _NEUTRAL_VALUES.items() if fields.get(name) == value}
    paths = unknown_fields(fields, known_fields | neutral_fields, _TARGET_FIELD_PREFIXES)
    for section, known_section_fields in (
        ("transformer_layer_config", known_fields),
        ("dflash_config", known_fields | _IMPLEMENTED_DFLASH_FIELDS),
        ("rope_parameters", _ROPE_FIELDS),
        ("rope_scaling", _ROPE_FIELDS),
        ("full_attention", _ROPE_FIELDS),
    ):
        if isinstance(nested := fields.get(section), dict):
            paths += [f"{section}.{name}" for name in _find_in_section(nested, known_section_fields)]
    return paths
