"""The drafter's config.json: what is read, and every refusal with the field's name."""

import json
from pathlib import Path
from typing import Any

import pytest

from dspark.drafters.blocks.drafter_config import DrafterConfig, from_json, read
from dspark.models.config import ModelConfigError
from dspark.models.families import from_hf
from dspark.random_models.tiny_pair import drafter_config, hf_config

TARGET = from_hf(hf_config())


def native(**changes: Any) -> dict[str, Any]:
    return drafter_config(TARGET).to_json() | changes


def without(field: str) -> dict[str, Any]:
    return {k: v for k, v in native().items() if k != field}


def test_torchspec_states_the_targets_depth_in_another_field() -> None:
    config = from_json(native(num_target_layers=2, target_num_hidden_layers=TARGET.layers))
    assert config == from_json(native())
    with pytest.raises(ModelConfigError, match="num_target_layers is 9"):
        from_json(native(target_num_hidden_layers=9)).check_target(TARGET)


def test_round_trip() -> None:
    config = drafter_config(TARGET, confidence_with_markov=False, block_size=7)
    assert from_json(json.loads(json.dumps(config.to_json()))) == config
    assert config.tap_width == 2 * 64


def test_a_published_config_is_read() -> None:
    """Shape of the published 4B drafter, with fields that its writer inherited from the target."""
    config = from_json(
        {
            "architectures": ["Qwen3DSparkModel"],
            "model_type": "qwen3",
            "hidden_size": 2560,
            "num_hidden_layers": 5,
            "num_attention_heads": 32,
            "num_key_value_heads": 8,
            "head_dim": 128,
            "intermediate_size": 9728,
            "vocab_size": 151936,
            "max_position_embeddings": 40960,
            "rms_norm_eps": 1e-06,
            "rope_parameters": {"rope_theta": 1000000, "rope_type": "default"},
            "layer_types": ["full_attention"] * 5,
            "tie_word_embeddings": False,
            "num_target_layers": 36,
            "target_layer_ids": [1, 9, 17, 25, 33],
            "mask_token_id": 151669,
            "block_size": 7,
            "num_anchors": 512,
            "markov_rank": 256,
            "markov_head_type": "vanilla",
            "enable_confidence_head": True,
            "confidence_head_with_markov": True,
            "partial_rotary_factor": 0.5,
            "num_experts": 128,
        }
    )
    assert (config.block_size, config.target_layer_ids, config.markov_rank) == (7, (1, 9, 17, 25, 33), 256)
    assert (config.draft_vocab_size, config.rope_theta, config.tap_width) == (151936, 1e6, 12800)
    assert config.confidence_head
    assert config.confidence_with_markov


def test_optional_fields() -> None:
    raw = without("draft_vocab_size")
    for field in ("enable_confidence_head", "confidence_head_with_markov", "sample_from_anchor", "markov_head_type"):
        del raw[field]
    config = from_json(raw)
    assert config.draft_vocab_size == config.vocab_size
    assert config.confidence_head
    assert config.confidence_with_markov


def test_the_old_rope_field() -> None:
    assert from_json(without("rope_parameters") | {"rope_theta": 5000.0}).rope_theta == 5000.0


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"transformer_layer_config": {}}, "speculators_model_type"),
        ({"transformer_layer_config": {}, "speculators_model_type": "mlp"}, "speculators_model_type 'mlp'"),
        ({"dflash_config": {"projector_type": "domino"}}, "projector_type 'domino'"),
        ({"dflash_config": {"mask_token_id": 3}}, "mask_token_id is 287, and 3 in dflash_config"),
        ({"dflash_config": 5}, "wrong type"),
        ({"log_snr_conditioning": True}, "log_snr_conditioning True"),
        ({"dflash_config": {"log_snr_conditioning": True}}, "log_snr_conditioning True"),
        ({"dflash_query_causal": True, "is_causal": False}, "dflash_query_causal is True, and is_causal is False"),
        ({"dflash_query_causal": False, "dflash_config": {"causal": True}}, "and causal is True"),
        ({"dflash_query_causal": "no"}, "dflash_query_causal must be true or false"),
        ({"logit_scale": 0.5}, "logit_scale 0.5"),
        ({"final_logit_softcapping": 30}, "final_logit_softcapping"),
        ({"rope_is_neox_style": False}, "rope_is_neox_style"),
        ({"rope_scaling": {"rope_type": "dynamic"}}, "rope_type 'dynamic'"),
        ({"quantization_config": {"quant_method": "fp8"}}, "quantization_config"),
        ({"hidden_act": "gelu"}, "hidden_act"),
        ({"dspark_target_layer_ids": [40]}, "dspark_target_layer_ids: the DeepSeek-V4 layout"),
        ({"architectures": ["K3DSparkModel"]}, "architectures 'K3DSparkModel'"),
        ({"architectures": None}, "architectures"),
        ({"sample_from_anchor": False, "markov_head_type": "rnn"}, "sample_from_anchor"),
        ({"sample_from_anchor": "no"}, "sample_from_anchor"),
        ({"markov_head_type": "lstm"}, "markov_head_type 'lstm'"),
        ({"layer_types": ["sliding_attention"] * 2}, "sliding_window"),
        ({"layer_types": ["sliding_attention"] * 3}, "layer_types"),
        ({"layer_types": ["linear_attention"] * 2}, "layer_types"),
        ({"attention_bias": True}, "attention_bias"),
        ({"target_layer_ids": []}, "target_layer_ids"),
        ({"target_layer_ids": [2, 0]}, r"target_layer_ids \[2, 0\] must be .* increasing"),
        ({"target_layer_ids": [1, 1]}, "target_layer_ids"),
        ({"target_layer_ids": [-2, 1]}, "target_layer_ids"),
        ({"target_layer_ids": [0, 4]}, r"target_layer_ids \[0, 4\] go beyond the target's last layer, 3"),
        ({"target_layer_ids": [0, 9]}, "target_layer_ids"),
        ({"block_size": 0}, "block_size 0"),
        ({"block_size": 33}, "block_size 33"),
        ({"markov_rank": 0}, "markov_rank 0"),
        ({"mask_token_id": 288}, "mask_token_id 288"),
        ({"mask_token_id": -1}, "mask_token_id -1"),
        ({"mask_token_id": None}, "lacks the field 'mask_token_id'"),
        ({"draft_vocab_size": 289}, "draft_vocab_size 289"),
        ({"num_key_value_heads": 3}, "num_key_value_heads 3"),
        ({"hidden_size": "64"}, "hidden_size must be an integer"),
    ],
)
def test_refusals_name_the_field(changes: dict[str, Any], named: str) -> None:
    with pytest.raises(ModelConfigError, match=named):
        from_json(native(**changes))


@pytest.mark.parametrize(
    "field",
    [
        "hidden_size",
        "num_hidden_layers",
        "num_attention_heads",
        "intermediate_size",
        "vocab_size",
        "target_layer_ids",
        "mask_token_id",
        "block_size",
        "markov_rank",
    ],
)
def test_a_missing_field_is_named(field: str) -> None:
    with pytest.raises(ModelConfigError, match=f"lacks the field '{field}'"):
        from_json(without(field))


def test_a_field_for_which_trainers_have_a_default_may_be_null() -> None:
    config = from_json(native(**dict.fromkeys(("rope_parameters", "rms_norm_eps", "num_key_value_heads", "head_dim"))))
    assert (config.rope_theta, config.rms_eps) == (10_000, 1e-6)
    assert (config.kv_heads, config.head_dim) == (config.heads, config.hidden_size // config.heads)


@pytest.mark.parametrize("field", ["hidden_size", "vocab_size", "num_target_layers"])
def test_another_target_is_refused(field: str) -> None:
    names = {"num_target_layers": "num_hidden_layers"}
    other = from_hf(hf_config() | {names.get(field, field): 320})
    config = drafter_config(TARGET)
    config.check_target(TARGET)
    with pytest.raises(ModelConfigError, match=f"the drafter's {field} is .*, the target's is 320"):
        config.check_target(other)


def test_read_names_the_directory(tmp_path: Path) -> None:
    with pytest.raises(ModelConfigError, match=r"has no config\.json.*dspark train"):
        read(tmp_path)
    (tmp_path / "config.json").write_text("not json")
    with pytest.raises(ModelConfigError, match=r"config\.json cannot be read as JSON"):
        read(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps(native()))
    assert isinstance(read(tmp_path), DrafterConfig)
