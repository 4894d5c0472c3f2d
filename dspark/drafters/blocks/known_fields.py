"""Finds the unknown fields of a DSpark or DFlash config.json, which dspark neither implements nor knows to be harmless.

Such a field gets a warning, because ignoring it could silently lower the acceptance rate. The search also looks inside
`dflash_config`, `transformer_layer_config` and the rotary parameters. A field that is null, a setting of training, and
a field that trainers copy from a Qwen or Gemma target cause no warning.
"""

from collections.abc import Collection, Mapping
from typing import Any

from dspark.drafters.ignored import BOOKKEEPING_FIELDS, unknown_fields


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_IMPLEMENTED_FIELDS = _names(
    """
    attention_k_eq_v aux_hidden_state_layer_ids block_size confidence_head_with_markov conv_group_size conv_kernel_size
    dflash_config dflash_query_causal draft_vocab_size enable_confidence_head global_head_dim handshake head_dim
    hidden_size intermediate_size is_causal layer_types markov_head_type markov_rank mask_token_id
    max_position_embeddings num_attention_heads num_global_key_value_heads num_hidden_layers num_key_value_heads
    num_target_layers original_max_position_embeddings per_layer_config projector_type reach rms_norm_eps
    rope_parameters rope_scaling rope_theta sample_from_anchor selector_rank selector_top_k sliding_window
    speculators_config speculators_model_type target_hidden_size target_layer_ids target_num_hidden_layers
    transformer_layer_config vocab_size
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
    attention_mode dspark_fixup_head_type dspark_markov_rank eagle_aux_hidden_state_layer_ids has_embed_tokens
    has_lm_head num_aux_layers pard_token use_confidence_head
    """
)
"""The fields that repeat what another field says, or what the tensors show."""
_TARGET_FIELDS = _names(
    """
    attn_output_gate decoder_sparse_step expert_intermediate_size full_attention_interval mamba_ssm_dtype
    max_window_layers mlp_only_layers moe_intermediate_size norm_topk_prob num_experts num_experts_per_tok
    num_kv_shared_layers num_local_experts partial_rotary_factor shared_expert_intermediate_size top_k_experts
    use_bidirectional_attention vocab_size_per_layer_input
    """
)
"""The fields that are left over where a trainer has copied the config of a Qwen or Gemma target."""
_TARGET_FIELD_PREFIXES = ("linear_", "mtp_")
_ROPE_FIELDS = _names(
    """
    attention_factor beta_fast beta_slow factor full_attention high_freq_factor long_factor low_freq_factor
    mrope_interleaved mrope_section mscale mscale_all_dim original_max_position_embeddings partial_rotary_factor
    rope_theta rope_type short_factor sliding_attention truncate type
    """
)


def ignored_fields(raw: Mapping[str, Any], checked: Collection[str]) -> list[str]:
    """Return the path of each unknown field, like `dflash_config.NAME`. The caller enforces the fields in `checked`."""
    known = BOOKKEEPING_FIELDS.union(_IMPLEMENTED_FIELDS, _TRAINING_FIELDS, _REDUNDANT_FIELDS, _TARGET_FIELDS, checked)
    if "transformer_layer_config" in raw:
        known |= {"sliding_window_non_causal"}
    return _ignored_in(raw, known)


def _ignored_in(fields: Mapping[str, Any], known_fields: frozenset[str]) -> list[str]:
    ignored_names = unknown_fields(fields, known_fields | {"use_sliding_window"}, _TARGET_FIELD_PREFIXES)
    # dspark takes the windows from `layer_types` alone, which transformers would derive from this field.
    if fields.get("use_sliding_window") and not fields.get("layer_types"):
        ignored_names.append("use_sliding_window")
    for section, known_section_fields in (
        ("transformer_layer_config", known_fields),
        ("dflash_config", known_fields | _IMPLEMENTED_DFLASH_FIELDS),
        ("rope_parameters", _ROPE_FIELDS),
        ("rope_scaling", _ROPE_FIELDS),
        ("full_attention", _ROPE_FIELDS),
    ):
        if isinstance(nested := fields.get(section), dict):
            ignored_names += [f"{section}.{name}" for name in _ignored_in(nested, known_section_fields)]
    return ignored_names
