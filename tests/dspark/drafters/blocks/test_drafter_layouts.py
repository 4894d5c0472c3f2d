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


_OF_DSPARK = {"gamma": 7, "sample_from_anchor": True, "num_target_layers": None}
FOR_SGLANG = (
    specforge(conv_kernel_size=0, selector_rank=0, mask_token="<|MASK|>", final_logit_softcapping=None, **_OF_DSPARK)
    | _OF_DSPARK
    | {"specforge_artifact": {"format": "sglang"}, "dspark_config": {}, "dspark_target_layer_ids": None}
    | {"rope_scaling": {"rope_type": "default", "use_fope": False}, "use_gemma_norm": False, "is_causal": False}
)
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
    "specforge for sglang": (FOR_SGLANG, {}),
    "use_gemma_norm": (specforge(use_gemma_norm=True), {}),
    "specforge shift_label": (specforge(shift_label=False, block_size=8), {"rows": 8}),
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
    own = {name: weight - config.norm_offset if "norm" in name else weight for name, weight in own.items()}
    own = {name: weight.bfloat16() for name, weight in own.items()}
    if config.draft_vocab_size < 288:
        own |= {"d2t": draft_ids(config) - torch.arange(192), "t2d": torch.isin(torch.arange(288), draft_ids(config))}
    files = {name: f"model-{number % 2}.safetensors" for number, name in enumerate(own)}
    for file in set(files.values()):
        save_file({name: own[name] for name in own if files[name] == file}, directory / file)
    (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    (directory / "config.json").write_text(json.dumps(raw))
    shared = {EMBED: as_tensor(target_embedding(source)), HEAD: as_tensor(target_head(source))}
    weights = {name: weight.double().numpy() for name, weight in (shared | own).items()}
    if raw.get("dflash_config", {}).get("use_gemma_norm"):
        weights |= {name: 1 + weight for name, weight in weights.items() if "norm" in name}
    return weights


@pytest.mark.expensive_except("*-packed")
@pytest.mark.parametrize("dtype", ["fp32", "packed"])
@pytest.mark.parametrize("case", CASES)
def test_a_layout_drafts_like_the_plain_implementation(case, dtype, source, tmp_path):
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
def test_unknown_fields_are_refused_by_name(layout):
    raw = LAYOUTS[layout] | {"enable_correction_head": True, "absent": None}
    nested = {"speculators": "transformer_layer_config", "native": "rope_parameters"}.get(layout, "dflash_config")
    names = ", ".join(sorted([f"{nested}.causal_head", "enable_correction_head"]))
    with pytest.raises(UserError, match=rf"fields that dspark does not know.*\({names}\): use another"):
        from_json(raw | {nested: raw[nested] | {"causal_head": True}})


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_notes_of_transformers_and_of_exporters_are_harmless(layout):
    notes = {"_any_exporter_version": "1", "has_no_defaults_at_init": False, "return_dict": True, "id2label": {"0": ""}}
    assert from_json(LAYOUTS[layout] | notes) == from_json(LAYOUTS[layout])


def test_an_unused_tensor_is_refused_by_name(source, tmp_path):
    publish(tmp_path, NATIVE, source)
    file = tmp_path / "model-0.safetensors"
    extra = ("log_snr_embed.fc1.weight", "rotary_emb.inv_freq", "verifier_norm.weight")
    save_file(load_file(file) | {name: torch.ones(4) for name in extra}, file.with_name("new"))
    file.with_name("new").replace(file)
    with pytest.raises(UserError, match=r"tensors that dspark does not know.*\(log_snr_embed.fc1.weight\)"):
        StoredDrafter(tmp_path).tensors()


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("use_swa", True),  # which counts only inside `dflash_config`
        ("window_slides", True),
        ("hidden_activation", "gelu_pytorch_tanh"),
        ("attention_mode", "mla"),
        ("fc_norm", True),
        ("conv_kernel_size", 2),
        ("gamma", 3),
        ("dspark_config", {"markov_rank": 8}),
        ("feature_tap_mode", "other"),
    ],
)
def test_a_value_that_would_be_computed_wrongly_is_refused(layout, field, value):
    with pytest.raises(UserError, match=field):
        from_json(LAYOUTS[layout] | {field: value})


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_null_field_counts_as_missing(layout):
    raw = LAYOUTS[layout]
    nulls = dict.fromkeys(("num_target_layers", "markov_head_type", "is_causal", "sample_from_anchor", "markov_rank"))
    nulls |= dict.fromkeys(("projector_type", "enable_confidence_head", "max_position_embeddings", "dflash_config"))
    sections = {name: nulls | raw[name] for name in ("dflash_config", "transformer_layer_config") if name in raw}
    assert from_json(nulls | raw | sections) == from_json(raw)


def test_a_null_in_dflash_config_switches_off_the_cap_of_the_target():
    capped = DFLASH | {"final_logit_softcapping": 30}
    uncapped = capped | {"dflash_config": DFLASH["dflash_config"] | {"final_logit_softcapping": None}}
    assert (from_json(capped).logit_cap, from_json(uncapped).logit_cap) == (30, None)


def test_what_specforge_exports_for_sglang():
    config = from_json(FOR_SGLANG | SLIDING)
    assert (config.block_size, config.markov_rank, config.num_target_layers, config.window_slides) == (7, 32, 0, True)
    yarn = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}
    exported = from_json(FOR_SGLANG | {"rope_scaling": yarn | {"attn_factor": 1.5, "extrapolation_factor": 1.0}})
    assert exported == from_json(FOR_SGLANG | {"rope_scaling": yarn | {"attention_factor": 1.5}})
    assert exported != from_json(FOR_SGLANG | {"rope_scaling": yarn})
    with pytest.raises(UserError, match="partial_rotary_factor"):
        from_json(FOR_SGLANG | {"partial_rotary_factor": 0.5})


def test_what_torchspec_leaves_out_gets_its_defaults():
    stated = {name: value for name, value in LAYERS.items() if name not in ("head_dim", "rope_parameters")}
    stated |= {"_torchspec_version": "0.1.0", "mask_token_id": 11, "fc_norm": False}
    taps = {"num_target_layers": 3, "target_num_hidden_layers": 12}
    dspark = from_json(stated | taps | {"architectures": ["Qwen3DSparkModel"]})
    assert (dspark.head_dim, dspark.rope_theta, dspark.block_size, dspark.markov_rank) == (16, 10_000, 7, 256)
    assert (dspark.target_layer_ids, dspark.num_target_layers) == ((1, 5, 9), 12)
    window = {"use_sliding_window": True, "sliding_window": 6, "max_window_layers": 1}
    dflash2 = from_json(stated | window | {"architectures": ["DFlash2DraftModel"], "num_target_layers": 12})
    assert (dflash2.convolution, dflash2.selector, dflash2.block_size) == ((2, 16), (256, 16), 15)
    assert (dflash2.target_layer_ids, dflash2.windows, dflash2.scales_like_target) == ((1, 9), (0, 6), False)


def test_the_windows_of_speculators_dflash2_are_bidirectional_by_default():
    raw = speculators(7, SLIDING, markov_rank=None) | {"speculators_model_type": "dflash2"}
    assert (from_json(raw).causal, from_json(raw | {"sliding_window_non_causal": False}).causal) == ((), (0, 1))


@pytest.mark.parametrize(
    "raw",
    [
        LAYERS | {"architectures": ["LlamaForCausalLMEagle3"]},
        specforge() | {"architectures": ["Eagle3DraftModel"]},
        speculators(7) | {"speculators_model_type": "eagle3"},
    ],
)
def test_the_refusal_of_eagle3_names_the_form_that_runs(raw):
    with pytest.raises(UserError, match=r"EAGLE-3 runs only from a GGUF, on llama\.cpp"):
        from_json(raw)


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
def test_a_published_config_is_read(publisher):
    assert from_json(PUBLISHED[publisher]).target_layer_ids == (0, 2)


def test_every_shipped_or_earlier_checkpoint_opens():
    root = Path(__file__).parents[4]
    folders = [*root.glob("dspark/checkpoints/smollm2-*"), *root.glob("tests/compatibility/*/*run/checkpoint")]
    assert len(folders) > 5
    assert all("fc.weight" in StoredDrafter(folder).tensors() for folder in folders)


@pytest.mark.parametrize("drafter", [DFlash, Gemma4])
def test_what_other_code_has_saved_opens(drafter, source, tmp_path):
    assert "fc.weight" in StoredDrafter(drafter(source.path).save(tmp_path)).tensors()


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
