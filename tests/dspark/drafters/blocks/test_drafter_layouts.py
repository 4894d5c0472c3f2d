"""Published layouts, loaded as a worker loads them, against a plain implementation. `-s` prints the differences."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.drafter_config import from_json, read
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.stored_drafter import StoredDrafter, target_embedding, target_head
from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import as_tensor
from dspark.models.shapes import EMBED, HEAD
from dspark.native import step_library
from dspark.random_models.tiny_pair import draft_ids, drafter_weights, write_target
from dspark.targets.source import open_target
from dspark.training import portable
from tests.dspark.drafters.blocks.drafter_rounds import TAPS, difference, rounds
from tests.dspark.drafters.blocks.outside_drafters import DFlash, Gemma4
from tests.dspark.drafters.blocks.plain_drafter import plain_draft
from tests.support.drafts import compatibility

IS_COMPILED = step_library.library() is not None
LAYERS = {
    "model_type": "qwen3",
    "hidden_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "intermediate_size": 96,
    "vocab_size": 288,
    "rms_norm_eps": 1e-5,
    "rope_parameters": {"rope_theta": 500, "rope_type": "default"},
}
BLOCK = {"block_size": 7, "mask_token_id": 11, "markov_rank": 32}
NATIVE = (
    LAYERS
    | BLOCK
    | {
        "architectures": ["Qwen3DSparkModel"],
        "target_layer_ids": [0, 2],
        "num_target_layers": 4,
        "max_position_embeddings": 64,
        "partial_rotary_factor": 0.5,
    }
)
SLIDING = {"layer_types": ["sliding_attention"] * 2, "sliding_window": 6}
NARROW = NATIVE | {"hidden_size": 32, "target_hidden_size": 64, "draft_vocab_size": 192}


def speculators(drafts, layers=(), **fields):
    return (
        BLOCK
        | fields
        | {
            "speculators_model_type": "dspark",
            "architectures": ["DSparkDraftModel"],
            "aux_hidden_state_layer_ids": [1, 3],
            "speculators_config": {"proposal_methods": [{"speculative_tokens": drafts}]},
            "transformer_layer_config": LAYERS | dict(layers),
        }
    )


def specforge(**fields):
    nested = BLOCK | fields | {"projector_type": "dspark", "target_layer_ids": [0, 2]}
    return LAYERS | {"architectures": ["DSparkDraftModel"], "dflash_config": nested}


CASES = {
    "native": (NATIVE, {}),
    "flat": (NATIVE | {"architectures": ["DSparkDraftModel"]}, {}),
    "gated": (NATIVE | {"markov_head_type": "gated"}, {"head": "gated"}),
    "rnn": (NATIVE | {"markov_head_type": "rnn"}, {"head": "rnn"}),
    "is_causal": (NATIVE | {"is_causal": True}, {"causal": (0, 1)}),
    "dflash_query_causal": (NATIVE | {"dflash_query_causal": True}, {"causal": (0, 1)}),
    "rope scaling": (NATIVE | {"rope_scaling": {"rope_type": "linear", "factor": 3}}, {"slower": 3}),
    "narrow": (NARROW, {}),
    "one window": (
        NATIVE | SLIDING | {"layer_types": ["full_attention", "sliding_attention"]},
        {"windows": (0, 6), "causal": (1,)},
    ),
    "speculators": (speculators(7), {}),
    "speculators d2t": (speculators(3, sample_from_anchor=True, draft_vocab_size=192), {}),
    "speculators 1+N": (speculators(7, block_size=8), {"rows": 8}),
    "speculators windows": (speculators(7, SLIDING), {"windows": (6, 6), "causal": (0, 1)}),
    "speculators open windows": (speculators(7, SLIDING, sliding_window_non_causal=True), {"windows": (6, 6)}),
    "specforge": (specforge(), {}),
    "specforge causal": (specforge(causal=True), {"causal": (0, 1)}),
    "specforge use_swa": (specforge(use_swa=True, swa_window_size=6), {"windows": (6, 6)}),
}


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return open_target(str(write_target(tmp_path_factory.mktemp("target"))))


def publish(directory, raw, source):
    """Write a checkpoint in two files. Return all its weights, including those that it leaves to the target."""
    config = from_json(raw)
    own = drafter_weights(config)
    if "speculators_config" not in raw:
        own[EMBED] = torch.randn(288, config.hidden_size, generator=torch.Generator().manual_seed(4))
    elif config.draft_vocab_size == 288:
        del own[HEAD]
    own = {name: weight.bfloat16() for name, weight in own.items()}
    if config.draft_vocab_size < 288:
        own |= {"d2t": draft_ids(config) - torch.arange(192), "t2d": torch.isin(torch.arange(288), draft_ids(config))}
    files = {name: f"model-{number % 2}.safetensors" for number, name in enumerate(own)}
    for file in set(files.values()):
        save_file({name: own[name] for name in own if files[name] == file}, directory / file)
    (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    (directory / "config.json").write_text(json.dumps(raw))
    shared = {EMBED: as_tensor(target_embedding(source)), HEAD: as_tensor(target_head(source))}
    return {name: weight.double().numpy() for name, weight in (shared | own).items()}


@pytest.mark.expensive_except("*-packed")
@pytest.mark.parametrize("dtype", ["fp32", "packed"])
@pytest.mark.parametrize("case", CASES)
def test_a_layout_drafts_like_the_plain_implementation(case, dtype, source, tmp_path, caplog):
    raw, meaning = CASES[case]
    weights, stored = publish(tmp_path, raw, source), StoredDrafter(tmp_path)
    stored.config.check_target(source.config)
    offered = compatibility(source, source.tokenizer(), tmp_path, stored.config)
    assert (offered.tap_layers, offered.tap_width, stored.config.block_size) == ((0, 2), 64, 7)
    drafter, worst = load_drafter(stored, source, device="cpu", dtype=dtype, max_positions=32), 0
    assert isinstance(drafter, PackedDrafter) == (dtype == "packed" and IS_COMPILED and "head" not in meaning)
    bound = 0.08 if isinstance(drafter, PackedDrafter) else 1e-5  # weights and activations of 8 bits
    for end, previous, logits, confidences in rounds(drafter, stored.draft_ids):
        plain, confidence_logits = plain_draft(
            weights, TAPS[:end].double().numpy(), previous, mask=11, **{"rows": 7} | meaning
        )
        worst = max(worst, difference(logits, plain))
        assert confidences == pytest.approx(confidence_logits, abs=min(5 * bound, 0.25))
    print(f"{case}, {type(drafter).__name__}: {worst:.1e}")
    assert worst < bound
    assert "that dspark does not" not in caplog.text


def test_the_flat_name_is_refused_beside_other_layers_than_qwen3s():
    with pytest.raises(UserError, match="model_type 'llama' is not supported in a DSparkDraftModel"):
        from_json(CASES["flat"][0] | {"model_type": "llama"})


def test_what_a_speculators_config_leaves_open_is_refused(source):
    with pytest.raises(UserError, match="sample_from_anchor is missing"):
        from_json(speculators(3))
    with pytest.raises(UserError, match="beyond the target's last layer"):
        from_json(speculators(7) | {"aux_hidden_state_layer_ids": [1, 5]}).check_target(source.config)


def test_a_drafter_may_read_the_embedding_and_the_last_layer(source, tmp_path):
    publish(tmp_path, speculators(7) | {"aux_hidden_state_layer_ids": [0, 4]}, source)
    config = read(tmp_path)
    config.check_target(source.config)
    assert config.target_layer_ids == (-1, 3)
    assert compatibility(source, source.tokenizer(), tmp_path, config).tap_layers == (65534, 3)


DFLASH = LAYERS | {
    "architectures": ["DFlashDraftModel"],
    "dflash_config": {"mask_token_id": 11, "target_layer_ids": [0, 2]},
}
LAYOUTS = {"native": NATIVE, "speculators": speculators(7), "specforge": specforge(), "dflash": DFLASH}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_obeys_dflash_query_causal_and_refuses_log_snr_conditioning(layout):
    raw = LAYOUTS[layout]
    assert from_json(raw | {"dflash_query_causal": True}).causal == (0, 1)
    assert from_json(raw | SLIDING | {"dflash_query_causal": False}).causal == ()
    with pytest.raises(UserError, match="log_snr_conditioning"):
        from_json(raw | {"log_snr_conditioning": True})


@pytest.mark.parametrize("layout", LAYOUTS)
def test_unknown_fields_and_unused_tensors_are_named_once(layout, source, tmp_path, caplog):
    raw = LAYOUTS[layout] | {"enable_correction_head": True, "absent": None}
    nested = {"speculators": "transformer_layer_config", "native": "rope_parameters"}.get(layout, "dflash_config")
    publish(tmp_path, raw | {nested: raw[nested] | {"causal_head": True}}, source)
    file = tmp_path / "model-0.safetensors"
    extra = ("log_snr_embed.fc1.weight", "rotary_emb.inv_freq", "verifier_norm.weight")
    save_file(load_file(file) | {name: torch.ones(4) for name in extra}, file.with_name("new"))
    file.with_name("new").replace(file)
    for _ in range(2):
        load_drafter(StoredDrafter(tmp_path), source, device="cpu", dtype="fp32")
    of_fields, of_tensors = caplog.messages
    names = ", ".join(sorted([f"{nested}.causal_head", "enable_correction_head"]))
    assert f"config.json has fields that dspark does not know: {names}. " in of_fields
    assert "has tensors that dspark does not use: log_snr_embed.fc1.weight. " in of_tensors


@pytest.mark.parametrize("field", ["causal", "use_swa", "sliding_window_non_causal", "use_sliding_window"])
def test_a_field_that_only_another_layout_obeys_is_named(field, tmp_path, caplog):
    (tmp_path / "config.json").write_text(json.dumps(NATIVE | {field: True}))
    read(tmp_path)
    assert f"does not know: {field}. " in caplog.text


@pytest.mark.parametrize(("activation", "is_named"), [("gelu_pytorch_tanh", True), ("silu", False)])
def test_gemmas_activation_is_named_in_a_drafter_that_computes_another(activation, is_named, tmp_path, caplog):
    (tmp_path / "config.json").write_text(json.dumps(DFLASH | {"hidden_activation": activation}))
    read(tmp_path)
    assert ("does not know: hidden_activation. " in caplog.text) == is_named


OF_TRANSFORMERS = {
    "attention_bias": False,
    "attention_dropout": 0.0,
    "bos_token_id": 1,
    "dtype": "bfloat16",
    "eos_token_id": 2,
    "hidden_act": "silu",
    "initializer_range": 0.02,
    "layer_types": ["full_attention"] * 2,
    "max_window_layers": 36,
    "pad_token_id": None,
    "sliding_window": None,
    "tie_word_embeddings": False,
    "transformers_version": "5.10.2",
    "use_cache": True,
    "use_sliding_window": False,
}
PUBLISHED = {
    "DeepSpec": NATIVE | OF_TRANSFORMERS | {"num_anchors": 512},
    "Red Hat": speculators(7, OF_TRANSFORMERS | SLIDING | {"use_sliding_window": True}, sliding_window_non_causal=False)
    | {"auto_map": {"": "config.DSparkSpeculatorConfig"}, "max_anchors": 3072, "speculators_version": "0.6.0"},
    "SpecForge": specforge(attention_mode="gqa", confidence_head_alpha=1.0) | OF_TRANSFORMERS,
    "Z Lab": DFLASH | OF_TRANSFORMERS | {"auto_map": {"AutoModel": "dflash.DFlashDraftModel"}, "block_size": 16},
    "NVIDIA": DFLASH
    | {"dflash_query_causal": False, "eagle_aux_hidden_state_layer_ids": [1, 3], "num_aux_layers": 2, "pard_token": 11}
    | {"has_embed_tokens": True, "has_lm_head": False, "train_embed_tokens": False},
}
"""The fields that each publisher's configs have, with small sizes."""


@pytest.mark.parametrize("publisher", PUBLISHED)
def test_a_published_config_gets_no_warning(publisher, tmp_path, caplog):
    (tmp_path / "config.json").write_text(json.dumps(PUBLISHED[publisher]))
    read(tmp_path)
    assert caplog.messages == []


def test_no_shipped_or_earlier_checkpoint_gets_a_warning(tmp_path, caplog):
    root = Path(__file__).parents[4]
    folders = [*root.glob("dspark/checkpoints/smollm2-*"), *root.glob("tests/compatibility/*/*run/checkpoint")]
    assert len(folders) > 5
    for number, folder in enumerate(folders):
        link = tmp_path / str(number)  # a path gets its warning only once in a process
        link.symlink_to(folder)
        StoredDrafter(link).tensors()
    assert caplog.messages == []


@pytest.mark.parametrize("drafter", [DFlash, Gemma4])
def test_what_other_code_has_saved_gets_no_warning(drafter, source, tmp_path, caplog):
    StoredDrafter(drafter(source.path).save(tmp_path)).tensors()
    assert "that dspark does not" not in caplog.text


def test_a_gate_that_the_config_does_not_name_is_refused(source, tmp_path):
    publish(tmp_path, CASES["gated"][0], source)
    (tmp_path / "config.json").write_text(json.dumps(NATIVE))
    with pytest.raises(UserError, match="gate_proj"):
        load_drafter(StoredDrafter(tmp_path), source, device="cpu", dtype="fp32")


@pytest.mark.parametrize("case", ["narrow", "speculators", "speculators d2t"])
def test_an_export_has_the_targets_sizes_and_the_same_drafts(case, source, tmp_path):
    weights, ids = publish(tmp_path, CASES[case][0], source), StoredDrafter(tmp_path).draft_ids
    portable.export(tmp_path, source, tmp_path / "out")
    stored = StoredDrafter(tmp_path / "out")
    assert stored.tensors()[EMBED].shape == stored.tensors()[HEAD].shape == (288, 64)
    drafter = load_drafter(stored, source, device="cpu", dtype="fp32", max_positions=32)
    for end, previous, logits, confidences in rounds(drafter, stored.draft_ids):
        plain, confidence_logits = plain_draft(weights, TAPS[:end].double().numpy(), previous, mask=11, rows=7)
        assert difference(logits[:, ids], plain) < 0.02
        assert confidences == pytest.approx(confidence_logits, abs=0.1)
        assert (np.delete(logits, ids, axis=1) < -1000).all()
    with pytest.raises(UserError, match="not empty"):
        portable.export(tmp_path, source, tmp_path)
