"""The files of Qwen3.5: every layout gives the same model and the same MTP head, and what is refused by name."""

import json
from copy import replace

import numpy as np
import pytest

from dspark.app.doctor import model_doctor
from dspark.app.serving import cores
from dspark.drafters.mtp import mtp_tensors
from dspark.models.config import ModelConfigError
from dspark.models.engines.shares import check_ranks
from dspark.models.families import from_hf
from dspark.models.files import safetensors_file
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import as_floats
from dspark.models.segments import Segment
from dspark.models.shapes import mtp_shapes
from dspark.random_models import tiny_hybrid
from dspark.targets.loading import load_for_serving
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.models.hybrid_files import write_gguf

TOKENS = [(37 * n * n + 11) % 288 for n in range(12)]
LAYOUTS = {"apart": {}, "joined": {"joined": True}, "split": {"split_max_tensors": 30}}


@pytest.fixture(scope="module", params=["dense", "experts"])
def directory(request, tmp_path_factory):
    return tiny_hybrid.write(tmp_path_factory.mktemp(request.param), experts=request.param == "experts")


@pytest.fixture(scope="module")
def wanted(directory):
    return logits_of(directory)


def logits_of(path):
    model, _ = load_for_serving(open_target(str(path)), device="cpu", dtype="fp32", max_positions=16)
    return model.forward(model.new_cache(1, 16), [Segment(0, 0, TOKENS)]).logits.copy()


def head_of(directory):
    stated = json.loads((directory / "config.json").read_text())
    return mtp_tensors.in_checkpoint(stated, [directory / "model.safetensors"])


def floats(tensors):
    return {name: as_floats(tensor).reshape(tensor.shape).tolist() for name, tensor in tensors.items()}


def bare(**changes):
    return {"architectures": ["Qwen3_5ForCausalLM"], **tiny_hybrid.text_config(), **changes}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_gguf_has_the_target_and_the_head_of_its_directory(directory, wanted, layout, tmp_path):
    file = write_gguf(directory, tmp_path / "model.gguf", **LAYOUTS[layout])
    np.testing.assert_allclose(logits_of(file), wanted, atol=1e-4)
    assert floats(mtp_tensors.in_gguf(GgufFile(file))) == floats(head_of(directory))
    assert open_outline(str(file)).config.layers == open_outline(str(directory)).config.layers == 4


def test_a_file_may_have_the_head_alone_or_none(directory, wanted, tmp_path):
    alone = write_gguf(directory, tmp_path / "mtp-a.gguf", keep=lambda name: "blk.4" in name or "blk" not in name)
    assert floats(mtp_tensors.in_gguf(GgufFile(alone))) == floats(head_of(directory))
    without = write_gguf(directory, tmp_path / "b.gguf", keep=lambda name: "blk.4" not in name)
    assert mtp_tensors.in_gguf(GgufFile(without)) == {}
    folder = tiny_hybrid.write(tmp_path / "bare", experts="experts" in directory.name, mtp=False, wrapped=False)
    assert head_of(folder) == {}
    assert np.array_equal(logits_of(folder), wanted)


def test_the_head_is_a_decoder_of_one_layer(directory):
    head, published = head_of(directory), dict(safetensors_file.stored(directory / "model.safetensors"))
    assert {name: one.shape for name, one in head.items()} == mtp_shapes(
        mtp_tensors.head_config(open_target(str(directory)).config)
    )
    for own, theirs in ("join_embedding_norm", "pre_fc_norm_embedding"), ("join_hidden_norm", "pre_fc_norm_hidden"):
        stored = as_floats(published[f"mtp.{theirs}.weight"]).ravel()
        assert np.array_equal(as_floats(head[f"model.{own}.weight"]), 1 + stored)


def test_a_head_that_lacks_a_tensor_is_refused_and_its_target_is_not(directory, wanted, tmp_path):
    file = write_gguf(directory, tmp_path / "model.gguf", keep=lambda name: "hnorm" not in name)
    with pytest.raises(ModelConfigError, match=r"MTP head .* lacks the tensor model\.join_hidden_norm"):
        mtp_tensors.in_gguf(GgufFile(file))
    np.testing.assert_allclose(logits_of(file), wanted, atol=1e-4)


def test_queries_and_their_gate_stay_in_the_file(directory):
    stored = dict(open_target(str(directory)).stored())
    for name in "q_proj", "gate_proj":
        tensor = stored[f"model.layers.3.self_attn.{name}.weight"]
        assert not tensor.paired
        assert not tensor.storage.matrix(1).flags.writeable  # a view of the mapped file


def test_a_ggufs_list_of_layers_goes_before_its_interval(directory, tmp_path):
    stated = {"attention.recurrent_layers": [True, True, True, False, False], "full_attention_interval": 2}
    config = open_target(str(write_gguf(directory, tmp_path / "model.gguf", metadata=stated))).config
    own = open_target(str(directory)).config
    assert config == replace(own, delta_net=replace(own.delta_net, tiled=True), rms_eps=config.rms_eps)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"attn_output_gate": False}, "attn_output_gate"),
        ({"output_gate_type": "sigmoid"}, "output_gate_type"),
        ({"layer_types": ["linear_attention"] * 4}, "at least one layer"),
        ({"layer_types": ["sliding_attention", "full_attention"] * 2}, "layer_types must"),
        ({"layer_types": None, "full_attention_interval": 0}, "full_attention_interval"),
        ({"linear_num_value_heads": 3}, "linear_num_value_heads"),
        ({"linear_key_head_dim": 0}, "linear_key_head_dim"),
        ({"linear_conv_kernel_dim": 1 << 20}, "linear_conv_kernel_dim"),
        *(({"rope_parameters": {"partial_rotary_factor": share}}, "partial_rotary_factor") for share in (0.01, 0.1, 2)),
    ],
)
def test_what_is_not_computed_is_refused_by_name(changes, named):
    with pytest.raises(ModelConfigError, match=named):
        from_hf(bare(**changes))


def test_queries_without_a_gate_are_refused(tmp_path):
    tiny_hybrid.write(tmp_path, wrapped=False)
    (tmp_path / "config.json").write_text(json.dumps(bare(num_attention_heads=8)))
    with pytest.raises(ModelConfigError, match="512 rows for queries and gate"):
        dict(open_target(str(tmp_path)).stored())


@pytest.mark.parametrize(("has_fast_bf16", "token_kib"), [(False, 0.5), (True, 0.2)])
def test_the_doctor_finds_the_files_sound_and_says_what_a_slot_takes(directory, monkeypatch, has_fast_bf16, token_kib):
    """On torch, the KV cache is in bf16 if the processor multiplies that natively, and otherwise in fp32."""
    monkeypatch.setattr(cores, "fast_bf16", lambda: has_fast_bf16)
    report = model_doctor.examine(str(directory), engine="torch")
    assert report.findings == []
    assert report.choices["cache"] == f"{token_kib} KiB a token, and 0.1 MiB a slot for its state"


def test_more_ranks_than_key_heads_are_refused():
    with pytest.raises(ModelConfigError, match=r"--tensor-parallel-size 3: .* Gated DeltaNet"):
        check_ranks(from_hf(bare()), 3)
