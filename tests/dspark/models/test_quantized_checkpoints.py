"""Safetensors checkpoints in NVFP4 and FP8: their values, logits, memory and shares, and what is refused."""

import json
import logging
import re
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType as Kind
from safetensors.torch import load_file

from dspark.app.doctor import model_doctor
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed.weights import Panels, packed_bytes, packed_kind
from dspark.models.engines.shares import RankShare
from dspark.models.families import from_hf
from dspark.models.files import safetensors_file
from dspark.models.files.fp8_scales import ScaleGrid
from dspark.models.files.stored_tensor import StackedTensors, as_floats
from dspark.random_models.tiny_pair import hf_config, write_target
from dspark.targets.source import open_target
from tests.dspark.models.comparisons import assert_same_values, error, logits
from tests.dspark.models.family_cases import CASES, random_model
from tests.dspark.models.quantized_checkpoints import (
    AS_NVIDIAS_QWEN,
    COMPRESSED_TENSORS,
    MODELOPT,
    QWEN,
    change_tensors,
    quantize,
    write_moe_qwen,
)
from tests.dspark.parallel.threads import needs_native

pytestmark = needs_native

EVERY_MATRIX = "_proj|lm_head|embed_tokens"
LAYOUTS = {
    "as NVIDIA's Qwen": (AS_NVIDIAS_QWEN, MODELOPT),
    "mixed in compressed-tensors": (AS_NVIDIAS_QWEN, COMPRESSED_TENSORS),
    "all in NVFP4": ({f"{EVERY_MATRIX}|gate$": "nvfp4"}, COMPRESSED_TENSORS),
    "all in FP8": ({f"{EVERY_MATRIX}|gate$|conv1d": "fp8"}, MODELOPT),
    "FP8 per row in ModelOpt": ({EVERY_MATRIX: "fp8-rows"}, MODELOPT),
    "FP8 per row in compressed-tensors": ({EVERY_MATRIX: "fp8-rows"}, COMPRESSED_TENSORS),
    "FP8 per block as Qwen's": ({EVERY_MATRIX: "fp8-blocks"}, QWEN),
    "FP8 per block in ModelOpt": ({EVERY_MATRIX: "fp8-blocks"}, MODELOPT),
    "FP8 per block in compressed-tensors": ({EVERY_MATRIX: "fp8-blocks"}, COMPRESSED_TENSORS),
}
NVFP4 = "model.language_model.layers.0.mlp.experts.2.up_proj"
FP8 = "model.language_model.layers.3.self_attn.q_proj"


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return write_moe_qwen(tmp_path_factory.mktemp("original"))


@pytest.fixture(scope="module")
def mixed(original, tmp_path_factory):
    return quantize(original, tmp_path_factory.mktemp("mixed") / "mixed")[0]


def assert_computes_its_twin(directory, twin_directory):
    coded = open_target(str(directory))
    twin = open_target(str(twin_directory))
    assert_same_values(dict(coded.stored()), dict(twin.stored()))
    wanted = logits(twin, engine="packed", dtype="fp32")
    assert error(logits(coded, engine="packed", dtype="packed16"), wanted) < 3e-3
    is_rounded = any(tensor.is_rounded_to_16_bits for _, tensor in coded.stored())
    assert error(logits(coded, engine="packed", dtype="fp32"), wanted) < (3e-3 if is_rounded else 1e-4)
    assert error(logits(coded, engine="torch", dtype="fp32"), wanted) < 1e-4


@pytest.mark.expensive_except("all in NVFP4", "all in FP8")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_weights_are_read_exactly_and_every_engine_computes_with_them(original, tmp_path, layout):
    assert_computes_its_twin(*quantize(original, tmp_path / "coded", *LAYOUTS[layout]))


@pytest.mark.system
@pytest.mark.parametrize(("case", "kind"), [("phi3-window", "fp8"), ("gemma4-experts", "nvfp4")])
def test_fused_matrices_and_gemmas_experts(tmp_path, case, kind):
    fields = CASES[case].fields | {"moe_intermediate_size": 64}
    random_model(CASES[case]._replace(fields=fields)).save_pretrained(tmp_path / "original")
    formats = {r"qkv_proj|gate_up_proj|experts\.\d": kind}
    assert_computes_its_twin(*quantize(tmp_path / "original", tmp_path / "coded", formats))


def test_no_matrix_is_converted_before_it_is_packed(mixed, monkeypatch):
    monkeypatch.setattr(StackedTensors, "__getitem__", lambda *_: pytest.fail("rows were read"))
    kinds = {name: tensor.kind for name, tensor in open_target(str(mixed)).stored()}
    assert kinds["lm_head.weight"] == kinds["model.layers.0.mlp.experts.down_proj.weight"] == Kind.NVFP4
    assert kinds["model.layers.3.self_attn.gate_proj.weight"] == Kind.F16


@pytest.mark.parametrize(
    "layout", ["mixed in compressed-tensors", "all in FP8", "FP8 per row in ModelOpt", "FP8 per block as Qwen's"]
)
def test_the_memory_plan_is_right_from_the_header_alone(original, tmp_path, layout):
    directory, _ = quantize(original, tmp_path / "coded", *LAYOUTS[layout])
    source = open_target(str(directory))
    engine = register.choose(source, ModelEngineOptions(threads=1))
    vector_bytes = sum(4 * tensor.shape[0] for _, tensor in source.stored() if len(tensor.shape) == 1)
    planned_bytes = engine.weight_bytes()
    assert planned_bytes == pytest.approx(engine.load(32)._network.panels.size + vector_bytes, rel=0.05)
    header_only = shutil.copytree(directory, tmp_path / "header")
    content = (directory / "model.safetensors").read_bytes()
    header = content[: safetensors_file.header_bytes(content)]
    (header_only / "model.safetensors").write_bytes(header.ljust(len(content), b"\0"))
    assert register.choose(open_target(str(header_only)), ModelEngineOptions(threads=1)).weight_bytes() == planned_bytes


@pytest.mark.parametrize("width", [64, 128])
def test_a_ranks_share_keeps_its_values_even_if_it_divides_a_block(tmp_path, width):
    original = write_moe_qwen(tmp_path / "original", moe_intermediate_size=width)
    coded, twin = (open_target(str(directory)) for directory in quantize(original, tmp_path / "coded"))
    for rank in range(2):
        share = RankShare.of(coded.config, SimpleNamespace(rank=rank, size=2)).aligned_to(dict(coded.stored()))
        found = share.packed(dict(coded.stored()))
        assert_same_values(found, share.packed(dict(twin.stored())))
        down = found["model.layers.0.mlp.experts.down_proj.weight"]
        assert packed_kind(down) == (Kind.NVFP4 if width == 128 else Kind.F32)


@pytest.mark.parametrize(("kind", "library"), [("fp8", MODELOPT), ("fp8-rows", MODELOPT), ("fp8-blocks", QWEN)])
def test_fp8_takes_no_more_memory_than_bf16(original, tmp_path, kind, library):
    def count_bytes(directory):
        source = open_target(str(directory))
        counts = [register.choose(source, ModelEngineOptions(engine="torch", dtype="bf16")).weight_bytes()]
        for dtype in ("packed", "fp32"):
            engine = register.choose(source, ModelEngineOptions(threads=1, engine="packed", dtype=dtype))
            counts += [engine.weight_bytes(), engine.load(32)._network.panels.size]
            counts.append(engine.load_stage(32, range(2))._network.panels.size)
        share = RankShare.of(source.config, SimpleNamespace(rank=1, size=2)).aligned_to(dict(source.stored()))
        rank_tensors = share.packed(dict(source.stored())).values()
        return [*counts, sum(packed_bytes(packed_kind(tensor), tensor.shape) for tensor in rank_tensors)]

    coded, _ = quantize(original, tmp_path / "coded", {EVERY_MATRIX: kind}, library)
    assert count_bytes(coded) == count_bytes(original)


@pytest.mark.parametrize(
    ("formats", "quantization", "is_rounded"),
    [
        ({"_proj|lm_head": "fp8"}, "none", False),
        ({"gate$": "fp8-rows"}, "none", False),
        ({"self_attn|experts": "fp8-rows"}, "int8", False),
        ({"self_attn|experts": "fp8-rows"}, "none", True),
        ({"embed_tokens": "fp8"}, "none", True),
    ],
)
def test_only_rounded_weights_change_the_key_of_stored_prefixes(original, tmp_path, formats, quantization, is_rounded):
    """The twin has the weights that dspark 0.8.0 computed with, and so its layout."""
    coded, twin = (
        register.choose(open_target(str(directory)), ModelEngineOptions(threads=1, quantization=quantization)).load(32)
        for directory in quantize(original, tmp_path / "coded", formats)
    )
    assert (coded.description.layout != twin.description.layout) == is_rounded


@pytest.mark.parametrize("factor", [1e-6, 1, 1e8])
def test_an_expert_of_any_magnitude_is_packed_with_its_precision(original, tmp_path, factor):
    directory, _ = quantize(original, tmp_path / "coded", {"experts": "fp8-blocks"}, QWEN)
    change_tensors(directory, {f"{NVFP4}.weight_scale_inv": lambda scales: scales * factor})
    experts = dict(open_target(str(directory)).stored())["model.layers.0.mlp.experts.up_proj.weight"]
    panels = Panels({"experts": experts})
    found = panels.product(panels.matrix("experts"), np.eye(experts.shape[1])).T
    wanted = as_floats(experts)
    relative_errors = np.abs(found - wanted).max(1) / np.abs(wanted).max(1)
    assert relative_errors.max() <= (2**-11 if factor == 1 else 2**-8)


@pytest.mark.parametrize("name", ["lm_head.weight", "model.layers.0.mlp.experts.up_proj.weight"])
@pytest.mark.parametrize("rank_count", [1, 2])
def test_a_matrix_is_widened_once_and_in_small_pieces(tmp_path, monkeypatch, name, rank_count):
    original = write_moe_qwen(tmp_path / "original", vocab_size=2048)
    source = open_target(str(quantize(original, tmp_path / "coded", {EVERY_MATRIX: "fp8-blocks"}, QWEN)[0]))
    whole = dict(source.stored())[name]
    part = RankShare.of(source.config, SimpleNamespace(rank=0, size=rank_count)).stored(name, whole)
    widened_rows = []
    expand = ScaleGrid.expand

    def count_and_expand(grid, rows, columns):
        widened_rows.append(len(rows))
        return expand(grid, rows, columns)

    monkeypatch.setattr(ScaleGrid, "expand", count_and_expand)
    monkeypatch.setattr("dspark.models.engines.packed.weights._PIECE_BYTES", 1)
    monkeypatch.setattr(StackedTensors, "__getitem__", refuse_large_reads(StackedTensors.__getitem__))
    Panels({name: part}).matrix(name)
    assert part.shape[0] <= sum(widened_rows) <= whole.shape[0]


def refuse_large_reads(read):
    def checked_read(stack, wanted):
        rows = read(stack, wanted)
        assert len(rows) <= 256
        return rows

    return checked_read


def test_the_log_says_what_is_ignored(original, mixed, caplog):
    caplog.set_level(logging.INFO, "dspark")
    logits(open_target(str(original)))
    assert "ignored" not in caplog.text
    logits(open_target(str(mixed)))
    assert caplog.text.count("is in NVFP4 and FP8: its scales for activations and for the KV cache are ignored") == 1


def test_fp8_can_be_quantised_again_but_nvfp4_cannot(original, mixed, tmp_path):
    coded, twin = (open_target(str(one)) for one in quantize(original, tmp_path / "fp8", {"_proj": "fp8"}))
    assert error(logits(coded, quantization="int8"), logits(twin, quantization="int8")) < 1e-4
    with pytest.raises(ModelConfigError, match=r"quantised already \(NVFP4\)"):
        logits(open_target(str(mixed)), quantization="int8")


def with_last_byte(value):
    def change(tensor):
        tensor.view(torch.uint8)[-1, -1] = value
        return tensor

    return change


@pytest.mark.parametrize(
    ("name", "change", "fault"),
    [
        (f"{NVFP4}.weight_scale", None, "which belongs to it: download it again"),
        (f"{NVFP4}.weight_scale_2", None, "which belongs to it"),
        (f"{NVFP4}.weight", None, "which belongs to it"),
        (f"{FP8}.weight_scale", None, "which belongs to it"),
        (f"{NVFP4}.weight_scale", lambda scales: scales[:, :2], r"has shape \[64, 2\]"),
        (f"{NVFP4}.weight_scale", with_last_byte(0x7F), "has a scale that is negative or NaN"),
        (f"{NVFP4}.weight_scale", with_last_byte(0xB8), "has a scale that is negative or NaN"),
        (f"{NVFP4}.weight_scale", lambda scales: scales.view(torch.uint8), "is stored as U8.* not supported"),
        (f"{NVFP4}.weight_scale_2", torch.ones(2), "has 2 numbers"),
        (f"{NVFP4}.weight_scale_2", torch.tensor(torch.nan), "has a scale that is negative, infinite or NaN"),
        (f"{NVFP4}.weight_scale_2", torch.tensor(0.0), "has a scale of zero"),
        (f"{NVFP4}.weight_global_scale", torch.ones(1), "does not belong"),
        (f"{NVFP4}.pre_quant_scale", torch.ones(64), "stands for the input scaling of AWQ.* not supported"),
        (f"{NVFP4}.weight_zero_point", torch.ones(1), "stands for asymmetric quantisation"),
        (f"{FP8}.weight", with_last_byte(0xFF), "has a weight that is NaN"),
        (f"{FP8}.weight", lambda codes: codes.view(torch.float8_e5m2), "is stored as F8_E5M2, which is not supported"),
        (f"{FP8}.weight", lambda codes: codes.float(), "has scales although it is stored as F32"),
        (f"{FP8}.weight_scale", torch.tensor(torch.inf), "has a scale that is negative, infinite or NaN"),
        (f"{FP8}.weight_scale", torch.tensor(0.0), "has a scale of zero"),
        (f"{FP8}.weight_scale", torch.ones(3), r"has shape \[3\]"),
        (f"{FP8}.weight_scale", torch.ones(100, 2), r"has shape \[100, 2\]"),
        (f"{FP8}.weight_scale", torch.ones(2, 2), r"has shape \[2, 2\].*that the config states"),
        (f"{NVFP4}.weight_scale_inv", torch.ones(2, 1), "does not belong"),
    ],
)
def test_a_damaged_or_foreign_tensor_is_refused_by_name(mixed, tmp_path, name, change, fault):
    directory = change_tensors(shutil.copytree(mixed, tmp_path / "changed"), {name: change})
    with pytest.raises(ModelConfigError, match=re.escape(name.replace(".language_model", "")) + f",? {fault}"):
        logits(open_target(str(directory)))


def test_nvfp4_with_half_a_block_is_refused(tmp_path):
    directory, _ = quantize(write_target(tmp_path / "original", head_dim=32), tmp_path / "coded", {"mlp": "nvfp4"})
    with pytest.raises(ModelConfigError, match=r"down_proj\.weight is NVFP4 with 96 inputs, no multiple of 64"):
        logits(open_target(str(directory)))


def test_a_matrixs_scales_may_lie_in_another_shard(mixed, tmp_path):
    directory = shutil.copytree(mixed, tmp_path / "sharded")
    tensors = safetensors_file.map_raw_tensors(mixed / "model.safetensors")
    scales = {name: tensor for name, tensor in tensors.items() if "scale" in name}
    change_tensors(directory, dict.fromkeys(scales))
    safetensors_file.write(directory / "scales.safetensors", scales)
    assert load_file(directory / "model.safetensors").keys().isdisjoint(scales)
    assert np.array_equal(logits(open_target(str(directory))), logits(open_target(str(mixed))))


def compressed(weights=None, **fields):
    weights = {"type": "float", "num_bits": 8, "strategy": "tensor"} | (weights or {})
    return {"quant_method": COMPRESSED_TENSORS, "config_groups": {"group_0": {"weights": weights}}, **fields}


def modelopt(algorithm, **fields):
    return {"quant_method": MODELOPT, "quant_algo": algorithm, **fields}


@pytest.mark.parametrize(
    ("stated", "named"),
    [
        ({"quant_method": "awq"}, "quant_method 'awq'"),
        ({"quant_method": "gptq"}, "quant_method 'gptq'"),
        ({"quant_method": "fp8", "fmt": "e5m2"}, "fmt 'e5m2'"),
        ({"quant_method": "fp8", "weight_block_size": [0, 128]}, "weight_block_size"),
        ({"quant_method": "fp8", "weight_block_size": 128}, "weight_block_size"),
        ({"group_size": 64, "bits": 4}, "as MLX writes it"),
        (modelopt("NVFP4_AWQ"), "quant_algo 'NVFP4_AWQ'"),
        (modelopt("NVFP4", group_size=32), "group_size 32"),
        (modelopt("NVFP4", weight_scale_encoding="csf"), "weight_scale_encoding 'csf'"),
        (modelopt("MIXED_PRECISION", quantization={"weight_scale_encoding": "csf"}), "weight_scale_encoding 'csf'"),
        (modelopt("MIXED_PRECISION", quantized_layers={"lm_head": {"quant_algo": "MXFP8"}}), "lm_head.*'MXFP8'"),
        (compressed(format="pack-quantized"), "format 'pack-quantized'"),
        (compressed({"type": "int"}), "'type': 'int'"),
        (compressed({"strategy": "block"}), "block_structure None"),
        (compressed({"symmetric": False}), "symmetric False"),
        (compressed(transform_config={"config_groups": {"R4": {}}}), "transform_config"),
        (compressed(sparsity_config={"format": "sparse-24-bitmask"}), "sparse-24-bitmask"),
    ],
)
def test_another_quantisation_is_refused_by_name_with_the_way_to_a_gguf(stated, named):
    with pytest.raises(ModelConfigError, match=f"{named}.*not supported.*dspark run ORG/NAME-GGUF:Q4_K_M") as refusal:
        from_hf(hf_config(quantization_config=stated))
    assert "llama`" not in str(refusal.value)  # the packed engine reads that GGUF


@pytest.mark.parametrize("changes", [{"architectures": ["MixtralForCausalLM"]}, {"mlp_bias": True}])
def test_the_advice_names_llama_cpp_where_the_gguf_needs_it(changes):
    with pytest.raises(ModelConfigError, match=r"install.*llama.*ORG/NAME-GGUF:Q4_K_M"):
        from_hf(hf_config(quantization_config=modelopt("NVFP4")) | changes)


@pytest.mark.parametrize(
    "stated", ["fp8", compressed(config_groups=[1]), modelopt("MIXED_PRECISION", quantized_layers={"lm_head": 4})]
)
def test_a_malformed_description_is_refused(stated):
    with pytest.raises(ModelConfigError, match="must be a JSON object"):
        from_hf(hf_config(quantization_config=stated))


def test_the_format_of_an_mtp_head_does_not_concern_the_target():
    layers = {"lm_head": {"quant_algo": "NVFP4"}, "mtp.layers.0.mlp.experts": {"quant_algo": "MXFP8"}}
    stated = modelopt("MIXED_PRECISION", quantized_layers=layers)
    assert from_hf(hf_config(quantization_config=stated)) == from_hf(hf_config())


def test_modelopts_own_file_is_enough_and_is_checked(original, mixed, tmp_path):
    directory = shutil.copytree(mixed, tmp_path / "older")
    shutil.copyfile(original / "config.json", directory / "config.json")
    assert np.array_equal(logits(open_target(str(directory))), logits(open_target(str(mixed))))
    (directory / "hf_quant_config.json").write_text(json.dumps({"quantization": {"quant_algo": "W4A16_AWQ"}}))
    with pytest.raises(ModelConfigError, match=r"hf_quant_config\.json.*'W4A16_AWQ' is not supported.*GGUF:Q4_K_M"):
        logits(open_target(str(directory)))


@pytest.mark.parametrize("algorithm", ["W8A16_FP8", "fp8", "nvfp4"])
def test_modelopts_other_names_for_these_formats_are_accepted(algorithm):
    mixed_precision = modelopt("mixed_precision", quantized_layers={"lm_head": {"quant_algo": algorithm}})
    for stated in (modelopt(algorithm), mixed_precision):
        assert from_hf(hf_config(quantization_config=stated)) == from_hf(hf_config())


def test_doctor_takes_neither_zero_points_nor_a_switched_off_layer_for_damage(original, tmp_path):
    directory, _ = quantize(original, tmp_path / "coded", AS_NVIDIAS_QWEN, COMPRESSED_TENSORS)
    down = NVFP4.replace("up_proj", "down_proj")
    zeros = dict.fromkeys([f"{down}.weight_packed", f"{down}.weight_scale"], torch.zeros_like)
    zeros[f"{FP8}.weight_zero_point"] = torch.zeros(64, 1)
    zeros[FP8.replace("q_proj", "k_proj.k_bias")] = torch.zeros(2, 1, 32)
    file = change_tensors(directory, zeros) / "model.safetensors"
    assert np.isfinite(logits(open_target(str(directory)))).all()
    assert model_doctor._find_damage(file) is None
    change_tensors(directory, {f"{NVFP4}.weight_scale": torch.zeros_like})
    assert model_doctor._find_damage(file) == f"{NVFP4}.weight_scale is all zeros"
