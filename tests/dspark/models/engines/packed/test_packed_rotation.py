"""A GGUF with a Hadamard rotation gives the logits and the taps of its unrotated original, or is refused by name."""

from types import SimpleNamespace

import numpy as np
import pytest

from dspark.drafters.mtp.network import bf16_to_float32
from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files import hadamard
from dspark.models.files.gguf_source import GgufFile
from dspark.models.segments import FINAL_NORM, ImageSpan, Segment
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.support.rotated_models import MISTAKES, TERNARY_SIZES, write_copy, write_hybrid
from tests.support.ternary import PACKINGS

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the native pass is not compiled")
TOKENS = np.random.default_rng(1).integers(0, 288, 40).tolist()
FP32_TOLERANCE = 2e-5


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    return write_hybrid(tmp_path_factory.mktemp("original"))


@pytest.fixture(scope="module")
def rotated(original):
    return write_copy(original, original.with_name("rotated.gguf"))


def load(path, **options):
    file = GgufFile(path)
    return PackedTarget(file.config(), dict(file.stored()), max_positions=64, kv_bytes=4, **{"threads": 1} | options)


def prefill(model, images=(), **options):
    return model.forward(model.new_cache(1, 64), [Segment(0, 0, TOKENS, len(TOKENS), images)], **options)


def relative_error(values, expected):
    return np.sqrt(np.mean((values - expected) ** 2)) / expected.std()


def logit_error(path, reference_path):
    return relative_error(prefill(load(path)).logits, prefill(load(reference_path)).logits)


@pytest.mark.parametrize(
    "variant",
    [
        {},
        {"is_tied": True},
        {"block_size": 4},
        {"keys": {"gdn_v_grouped": None}},
        {"keys": {"sign_mode": "identity", "sign_widths": None, "sign_values": None}},
        {"rotated": r"blk\.1\.ssm_out|blk\.2\.ffn_(gate|up)"},
    ],
    ids=str,
)
def test_the_logits_are_those_of_the_original(variant, original, tmp_path):
    reference = write_copy(original, tmp_path / "reference.gguf", **variant | {"rotated": None})
    assert logit_error(write_copy(original, tmp_path / "rotated.gguf", **variant), reference) < FP32_TOLERANCE


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_misread_format_would_fail_that_comparison(mistake, original, tmp_path):
    assert logit_error(write_copy(original, tmp_path / "wrong.gguf", mistake=mistake), original) > 1000 * FP32_TOLERANCE


def load_on_llama_cpp(path):
    options = ModelEngineOptions(
        engine="llama.cpp", threads=1, cache_type_k="f32", cache_type_v="f32", flash_attn="off"
    )
    return register.choose(open_target(str(path)), options).load(64)


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
def test_the_logits_are_those_of_llama_cpp(rotated):
    peer = load_on_llama_cpp(rotated)
    assert relative_error(prefill(load(rotated)).logits, prefill(peer).logits) < FP32_TOLERANCE


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
def test_all_ternary_packings_have_the_same_logits_and_agree_with_llama_cpp(tmp_path):
    source = write_hybrid(tmp_path, **TERNARY_SIZES)
    paths = {kind: write_copy(source, tmp_path / f"{kind}.gguf", kind=kind, block_size=128) for kind in PACKINGS}
    logits = {kind: prefill(load(path)).logits for kind, path in paths.items()}
    assert all(np.array_equal(values, logits["Q2_0"]) for values in logits.values())
    peer = load_on_llama_cpp(paths["Q2_0"])
    assert relative_error(logits["Q2_0"], prefill(peer).logits) < 0.03  # both round their activations to 8 bits


def test_image_embeddings_and_taps_are_not_rotated(original, rotated):
    image = ImageSpan(7, 5, 3, np.random.default_rng(2).normal(0, 0.5, (15, 128)).astype(np.float32))
    result, expected = (prefill(load(path), (image,), tap_layers=(1, FINAL_NORM)) for path in (rotated, original))
    assert relative_error(result.logits, expected.logits) < FP32_TOLERANCE
    assert relative_error(result.hidden, expected.hidden) < FP32_TOLERANCE
    assert relative_error(bf16_to_float32(result.taps), bf16_to_float32(expected.taps)) < 0.004


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize(("kind", "tolerance"), [("F16", 0.003), ("Q8_0", 0.06)])
def test_batching_and_threads_change_no_bit(kind, tolerance, instructions, original, tmp_path):
    path = write_copy(original, tmp_path / "rotated.gguf", kind=kind)
    whole = prefill(load(path, instructions=instructions)).logits
    assert relative_error(whole, prefill(load(original)).logits) < tolerance
    model = load(path, instructions=instructions, threads=3)
    cache = model.new_cache(1, 64)
    for start, end in ((0, 1), (1, 4), (4, 40)):
        logits = model.forward(cache, [Segment(0, start, TOKENS[start:end], end)], logit_rows=[end - start - 1]).logits
        assert np.array_equal(logits[0], whole[end - 1])


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("version", 3),
        ("version", 2),
        ("version", None),
        ("tied_output", True),
        ("transform", "sequency-ordered"),
        ("axis", None),
        ("block_size", 0),
        ("block_size", 48),
        ("block_size", 128),
        ("block_size", "64"),
        ("sign_mode", "seeded"),
        ("sign_widths", [128, 512]),
        ("sign_values", [1] * 639),
        ("sign_values", [1] * 639 + [0]),
        ("weight_names", ["blk.9.ffn_down.weight"]),
        ("weight_names", ["blk.0.ssm_alpha.weight"]),
        ("weight_names", ["blk.0.ffn_up.weight"]),
        ("inverse_weight_names", ["output.weight"]),
        ("gdn_v_grouped", "false"),
        ("permutation", [1, 0]),
    ],
)
def test_invalid_or_unknown_metadata_is_declined_by_its_key(key, value, original, tmp_path):
    file = GgufFile(write_copy(original, tmp_path / "model.gguf", keys={key: value}))
    with pytest.raises(ModelConfigError, match=rf"prism\.hadamard\.(\* lacks the field ')?{key}"):
        file.config()


@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize(("key", "value"), [("version", None), ("permutation", [1, 0])])
def test_llama_cpp_is_no_fallback_for_keys_that_it_would_ignore(key, value, original, tmp_path):
    path = write_copy(original, tmp_path / "model.gguf", keys={key: value})
    with pytest.raises(ModelConfigError, match=rf"prism\.hadamard\.{key}"):
        register.choose(open_target(str(path)), ModelEngineOptions())


def test_rotated_experts_are_left_to_llama_cpp():
    with pytest.raises(ModelConfigError, match="not supported in qwen35moe"):
        hadamard.check_packed_support("qwen35moe", ["blk.0.ffn_down_exps.weight"], ())


@pytest.mark.parametrize("options", [{"ranks": 2}, {"engine": "torch"}], ids=str)
def test_ranks_and_torch_refuse_it_by_name(options, rotated):
    with pytest.raises(ModelConfigError, match="a Hadamard rotation"):
        register.choose(open_target(str(rotated)), ModelEngineOptions(dtype="fp32", **options))


@pytest.mark.system
def test_training_refuses_it_by_name(rotated, tmp_path):
    from dspark.training.run import train

    with pytest.raises(UserError, match="a Hadamard rotation"):
        train(SimpleNamespace(target=str(rotated), output=tmp_path / "run"))
    assert not (tmp_path / "run").exists()
