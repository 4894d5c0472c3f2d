"""What `test_families.py` leaves open about Muse Glimmer: llama.cpp on the same file, taps, images and tokens."""

from copy import replace
from unittest import mock

import gguf
import numpy as np
import pytest
import torch
from transformers.modeling_outputs import BaseModelOutputWithPooling

from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.families import from_hf
from dspark.models.files.gguf_source import GgufFile
from dspark.models.segments import EMBEDDING_TAP, Segment
from dspark.native import step_library
from dspark.random_models.gguf_writer import new_gguf
from dspark.targets.source import open_target
from tests.dspark.models import gguf_files
from tests.dspark.models.family_cases import CASES, published_config, random_model
from tests.dspark.models.image_cases import IMAGE_TOKEN, STAND_IN, image_prompt

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the native pass is not compiled")

CASE = CASES["muse-glimmer"]
TOKENS = [(37 * n * n + 11) % 256 for n in range(30)]
MARKS = ["<|end_of_text|>", "<|eot|>", "<|eom|>", "<|start|>", "<|message|>", *(f"<|{n}|>" for n in range(26))]
VOCABULARY = gguf_files.vocabulary_with(MARKS, "llama4", None, 256)
TAP_LAYERS = (EMBEDDING_TAP, 0, 2)


@pytest.fixture(scope="module")
def reference():
    return random_model(CASE)


@pytest.fixture(scope="module")
def file(reference, tmp_path_factory):
    path = tmp_path_factory.mktemp("muse") / "model.gguf"
    gguf_files.convert(reference, path, CASE.architecture, CASE.gguf, vocabulary=VOCABULARY)
    return path


def rewrite(file, path, metadata=None, change_tensors=lambda tensors: None):
    """Copy the GGUF with other keys, of which None leaves one out, and let `change_tensors` edit its tensors."""
    tensors = {tensor.name: np.array(tensor.data) for tensor in gguf.GGUFReader(file).tensors}
    change_tensors(tensors)
    sizes = GgufFile(file).container.under("muse-glimmer.") | (metadata or {})
    stated = {key: value for key, value in sizes.items() if value is not None}
    with new_gguf(path, "muse-glimmer", stated, VOCABULARY) as writer:
        for name, values in tensors.items():
            writer.add_tensor(name, values)
    return path


def run(path, engine, segment=None, **arguments):
    options = ModelEngineOptions(engine=engine, threads=1, dtype="fp32")
    if engine == "llama.cpp":
        options = replace(options, n_gpu_layers=0, cache_type_k="f32", cache_type_v="f32", flash_attn="off")
    model = register.choose(open_target(str(path)), options).load(64)
    result = model.forward(model.new_cache(1, 64), [segment or Segment(0, 0, TOKENS)], **arguments)
    return np.array(result.logits), np.array(result.taps)


def relative_error(found, expected):
    return np.abs(found - expected).max() / np.abs(expected).max()


def as_floats(taps):
    return (taps.view(np.uint16).astype(np.uint32) << 16).view(np.float32)


def test_its_gguf_goes_to_the_packed_engine_unasked_and_takes_images(file):
    engine = register.choose(open_target(str(file)), ModelEngineOptions(n_gpu_layers=0))
    assert engine.name == "packed"
    assert engine.description.takes_images
    assert not engine.description.needs_whole_image_spans


@pytest.mark.parametrize("engine", ["packed", "torch"])
def test_taps_equal_the_hidden_states_of_transformers(reference, file, engine):
    hidden_states = reference(torch.tensor([TOKENS]), output_hidden_states=True).hidden_states
    expected = torch.cat([hidden_states[layer + 1][0] for layer in TAP_LAYERS], dim=1).numpy()
    _, taps = run(file, engine, tap_layers=TAP_LAYERS)
    np.testing.assert_allclose(as_floats(taps), expected, rtol=2**-7, atol=1e-4)


def test_the_embeddings_of_an_image_are_normed_as_in_transformers(reference, file, monkeypatch):
    """That norm is the last step of transformers' encoder, but an mmproj file leaves it to the text model."""
    tokens, images = image_prompt(64)
    ids = torch.tensor([[IMAGE_TOKEN if token == STAND_IN else token for token in tokens]])
    features = [reference.model.perception_emb_norm(torch.from_numpy(image.embeddings)) for image in images]
    monkeypatch.setattr(reference.config, "image_token_id", IMAGE_TOKEN)
    encoded = BaseModelOutputWithPooling(pooler_output=features)
    with mock.patch.object(reference.model, "get_image_features", return_value=encoded):
        expected = reference(input_ids=ids, pixel_values=torch.zeros(1)).logits[0].numpy()
    logits, _ = run(file, "packed", Segment(0, 0, tokens, images=images))
    assert relative_error(logits, expected) < 2e-5


def vary_head_norms(tensors):
    generator = np.random.default_rng(0)
    for name in tensors:
        if name.endswith(("q_norm.weight", "k_norm.weight")):
            tensors[name] = generator.uniform(0.5, 1.5, 32).astype(np.float32)


def fuse_projections(tensors):
    for layer in range(4):
        parts = [tensors.pop(f"blk.{layer}.attn_{part}.weight") for part in "qkv"]
        tensors[f"blk.{layer}.attn_qkv.weight"] = np.concatenate(parts)


VARIANTS = {
    "as converted": {},
    "a list of windows": {"metadata": {"attention.sliding_window_pattern": [False, True, True, False]}},
    "llama.cpp's defaults": {"metadata": {"attention.sliding_window_pattern": None, "final_logit_softcapping": None}},
    "no cap": {"metadata": {"final_logit_softcapping": 0.0}},
    "trained head norms": {"change_tensors": vary_head_norms},
    "fused projections": {"change_tensors": fuse_projections},
}


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize("variant", VARIANTS)
def test_logits_and_taps_equal_those_of_llama_cpp(file, variant, tmp_path):
    path = rewrite(file, tmp_path / "variant.gguf", **VARIANTS[variant])
    expected_logits, expected_taps = run(path, "llama.cpp", tap_layers=TAP_LAYERS)
    for engine in ("packed", "torch"):
        logits, taps = run(path, engine, tap_layers=TAP_LAYERS)
        assert relative_error(logits, expected_logits) < 1e-4, engine
        assert relative_error(as_floats(taps), as_floats(expected_taps)) < 2**-6, engine


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
def test_an_image_gives_the_logits_of_llama_cpp(file):
    tokens, images = image_prompt(64)
    segment = Segment(0, 0, tokens, len(tokens), images)
    assert relative_error(run(file, "packed", segment)[0], run(file, "llama.cpp", segment)[0]) < 1e-4


def test_its_vocabulary_needs_no_llama_cpp_and_a_message_does_not_end_the_turn(file):
    tokenizer = open_target(str(file)).tokenizer()
    assert {MARKS[token - 256] for token in tokenizer.eos_ids} == {"<|end_of_text|>", "<|eot|>"}
    assert tokenizer.encode("ab") == [287]


@pytest.mark.parametrize("key", ["logit_scale", "attention.sliding_window"])
def test_a_gguf_without_a_required_key_is_refused(file, key, tmp_path):
    with pytest.raises(ModelConfigError, match=f"lacks muse-glimmer.{key}"):
        GgufFile(rewrite(file, tmp_path / "damaged.gguf", {key: None})).config()


def read_config(**fields):
    return from_hf(published_config(CASE._replace(fields=CASE.fields | fields)))


def test_rope_and_windows_are_stated_apart():
    config = read_config(layer_rope_theta=[0, 1e4, 0, 1e4], rope_theta=1e4)
    assert config.unrotated_layers == (0, 2)
    assert config.windows == (9, 9, 9, 0)


@pytest.mark.parametrize("bases", [[1e4, 0], [1e4, 1e4, 5e5, 0]])
def test_other_rotary_bases_are_refused(bases):
    with pytest.raises(ModelConfigError, match="layer_rope_theta"):
        read_config(layer_rope_theta=bases, rope_theta=1e4)
