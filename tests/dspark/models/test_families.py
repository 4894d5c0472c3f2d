"""Every family against transformers, on tiny random checkpoints that transformers writes. `-s` prints the errors."""

from dataclasses import asdict, make_dataclass

import numpy as np
import pytest
import torch
import transformers

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.engines.on_torch.loading import load_target, read_weights
from dspark.models.engines.packed.native_support import obstacle
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.families import FAMILIES, from_hf
from dspark.models.files.stored_tensor import as_floats
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.targets.loading import load_for_serving
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark.training.writing_targets import TorchWriting
from tests.dspark.models.family_cases import CASES, architecture_of, published_config, random_model
from tests.dspark.models.gguf_files import convert
from tests.dspark.models.tiny_qwen4 import VARIANTS as QWEN4_VARIANTS

pytestmark = pytest.mark.system

TOKENS = [(37 * n * n + 11) % 288 for n in range(48)]
needs_native = pytest.mark.skipif(step_library.library() is None, reason="the native pass is not compiled")


@pytest.fixture(scope="module", params=CASES)
def case(request):
    return CASES[request.param]


@pytest.fixture(scope="module")
def reference(case):
    return random_model(case)


@pytest.fixture(scope="module")
def sources(case, reference, tmp_path_factory):
    directory = tmp_path_factory.mktemp(case.family)
    reference.save_pretrained(directory)
    if case.gguf is not None:
        convert(reference, directory / "model.gguf", case.architecture or case.family.lower(), case.gguf)
    return [open_target(str(path)) for path in (directory, *directory.glob("*.gguf"))]


def test_an_outline_knows_a_gemma(case, sources):
    assert {open_outline(str(source.path)).config.gemma for source in sources} == {case.family.startswith("Gemma")}


def error(logits, reference, of_rows=torch.max):
    """The largest difference in a row, as a share of the largest logit."""
    wanted = reference(torch.tensor([TOKENS])).logits[0]
    return float(of_rows((logits - wanted).abs().amax(1)) / wanted.abs().max())


@pytest.mark.expensive_except("*-packed16-True")
@pytest.mark.parametrize(
    ("dtype", "compiled"),
    [("fp32", False), *(pytest.param(dtype, True, marks=needs_native) for dtype in ("fp32", "packed16"))],
)
def test_logits_of_prefill_decode_and_verify(case, reference, sources, dtype, compiled, monkeypatch):
    if not compiled:
        monkeypatch.setattr(step_library, "library", lambda: None)
    for source in sources:
        model, used = load_for_serving(source, device="cpu", dtype=dtype, max_positions=48)
        assert (used, isinstance(model, PackedTarget)) == (dtype, compiled)
        cache, logits = model.new_cache(2, 48), []
        for start, end in ((0, 8), (8, 9), (9, 10), (10, 41), (41, 42), (42, 48)):
            logits.append(torch.as_tensor(model.forward(cache, [Segment(1, start, TOKENS[start:end])]).logits).clone())
        near_ties = source.config.experts and used != "fp32"  # a rounded row may choose another expert
        difference = error(torch.cat(logits), reference, torch.median if near_ties else torch.max)
        print(f"\n{case.family} {type(source).__name__} {type(model).__name__} {used} {difference:.1e}")
        assert difference < (2e-5 if used == "fp32" else 1e-2)


@pytest.mark.expensive
def test_logits_in_lockstep(reference, sources):
    """This is how `dspark train` writes its corpus."""
    model = load_target(sources[0], device="cpu", dtype=torch.float32)
    writing = TorchWriting(model, 1, 48, [0])
    with torch.inference_mode():
        rows = [writing.step([token], [position]).logits for position, token in enumerate(TOKENS)]
    assert error(torch.cat(rows), reference) < 2e-5


def test_the_published_and_the_newest_spelling_of_a_config_agree(case, sources):
    assert from_hf(published_config(case)) == sources[0].config


def test_a_directory_gives_both_networks_the_same_tensors(sources):
    stored = dict(sources[0].stored())
    for name, weight in read_weights(sources[0]):
        assert np.array_equal(as_floats(stored[name]).reshape(stored[name].shape), weight.numpy()), name


def test_every_family_has_a_case():
    known = {name for family in FAMILIES for name in (family.architecture, *family.aliases)}
    # Qwen4 needs a longer text than these cases have, so test_qwen4_logits.py runs its variants.
    qwen4_configs = [transformers.AutoConfig.for_model(model_type) for model_type, _ in QWEN4_VARIANTS.values()]
    qwen4_names = {type(config).__name__.replace("TextConfig", "ForCausalLM") for config in qwen4_configs}
    assert known == set(map(architecture_of, CASES.values())) | qwen4_names


@needs_native
def test_the_native_pass_refuses_a_field_that_it_does_not_know():
    newer = make_dataclass("Newer", [("soft_cap", float, 0.0)], bases=(DecoderConfig,), frozen=True)
    sizes = asdict(from_hf(published_config(CASES["mistral"])))
    assert obstacle(newer(**sizes)) is None
    with pytest.raises(ModelConfigError, match="does not compute its soft_cap"):
        PackedTarget(newer(**sizes, soft_cap=30.0), {})


def test_longrope_ends_where_its_angles_would_change():
    assert from_hf(published_config(CASES["phi3-longrope"])).max_context == 128
