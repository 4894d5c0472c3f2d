"""Image embeddings on llama.cpp: held to transformers, and unchanged by rollbacks, copies and saved prefixes."""

import json
import random
import shutil
from copy import replace
from functools import cache, partial
from unittest import mock

import gguf
import numpy as np
import pytest
import transformers

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import engine, indexer_slots
from dspark.models.saved import TRANSFER_BLOCK
from dspark.models.segments import ImageSpan, Segment
from dspark.targets.source import open_target
from tests.dspark.models import gguf_files, hybrid_files
from tests.dspark.models.engines.llama_cpp.checked import load
from tests.dspark.models.family_cases import CASES
from tests.dspark.models.image_cases import NAMES, STAND_IN, expected_logits, image_model, image_prompt
from tests.support.indexer_models import write_indexer_model
from tests.support.tiny_gguf import write_gguf

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
VOCABULARY = gguf_files.vocabulary_with([f"<|{number}|>" for number in range(31)], "qwen35", None, 256)


def tolerance(name):
    """Gemma's activation is a table of halves."""
    return 4e-3 if "gemma" in name else 1e-4


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Return a function that gives a model's GGUF, and transformers' model if it has one."""

    @cache
    def write(name):
        folder = tmp_path_factory.mktemp(name)
        if name == "qwen4exp":
            return str(write_indexer_model(folder, name)), None
        if name == "lfm2":
            return str(write_gguf(folder / "model.gguf", name)), None
        reference = image_model(name)
        writer = write_qwen if name == "qwen3.5" else write_gemma
        return str(writer(name, reference, folder)), reference

    return write


def write_qwen(name, reference, folder):
    reference.save_pretrained(folder)
    config = json.loads((folder / "config.json").read_text())["text_config"]
    metadata = {
        "block_count": config["num_hidden_layers"],
        "nextn_predict_layers": None,
        "attention.value_length": config["head_dim"],
        "rope.freq_base": config["rope_parameters"]["rope_theta"],
    }
    return hybrid_files.write_gguf(folder, folder / "model.gguf", metadata=metadata, vocabulary=VOCABULARY)


def write_gemma(name, reference, folder):
    config = reference.config.text_config
    text_model = getattr(transformers, f"{CASES[name].family}ForCausalLM")(config)
    text_model.model = reference.model.language_model
    metadata = dict(CASES[name].gguf)
    for key in ("attention.key_length", "attention.key_length_swa"):
        metadata[key.replace("key", "value")] = metadata.get(key, 32)
        metadata[key.replace("attention.key_length", "rope.dimension_count")] = metadata.get(key, 32)
    with mock.patch.object(gguf_files, "write_converted", partial(gguf_files.write_converted, vocabulary=VOCABULARY)):
        gguf_files.convert(text_model, folder / "model.gguf", name.partition("-")[0], metadata)
    return folder / "model.gguf"


def prefill(model, tokens, images):
    segment = Segment(0, 0, tokens, len(tokens), images)
    return model.forward(model.new_cache(1, len(tokens)), [segment], logit_rows=text_rows(tokens)).logits.copy()


def text_rows(tokens):
    return [row for row, token in enumerate(tokens) if token != STAND_IN]


def relative_error(logits, expected):
    return np.abs(logits - expected).max() / np.abs(expected).max()


def without_embeddings(images):
    return [replace(image, embeddings=None) for image in images]


@pytest.mark.expensive_except("qwen3.5")
@pytest.mark.parametrize("name", NAMES)
def test_logits_equal_those_of_transformers_also_after_rejected_drafts(models, name):
    file, reference = models(name)
    model = load(file)
    tokens, images = image_prompt(model.description.hidden_size)
    expected = expected_logits(reference, tokens, images)
    prompt_end = images[-1].end + 1
    slots = model.new_cache(2, 64)
    neighbour = Segment(0, 0, [5] * 20, 20)
    logits = model.forward(slots, [neighbour, Segment(1, 0, tokens[:prompt_end], prompt_end, images)]).logits
    assert relative_error(logits[20:], expected[:prompt_end]) < tolerance(name)

    for start in range(prompt_end, len(tokens) - 1, 2):
        drafted = Segment(1, start, [*tokens[start : start + 2], 1, 2], images=without_embeddings(images))
        assert relative_error(model.forward(slots, [drafted]).logits[:2], expected[start : start + 2]) < tolerance(name)


def test_the_comparison_notices_a_wrong_grid_and_a_wrong_mask(models, monkeypatch):
    file, reference = models("qwen3.5")
    model = load(file)
    tokens, images = image_prompt(model.description.hidden_size)
    turned = [replace(image, grid_width=image.grid_height, grid_height=image.grid_width) for image in images]
    expected = expected_logits(reference, tokens, images)[text_rows(tokens)]
    assert relative_error(prefill(model, tokens, turned), expected) > 10 * tolerance("qwen3.5")

    file, reference = models("gemma3")
    monkeypatch.setattr(engine, "_has_bidirectional_images", lambda *_: False)
    expected = expected_logits(reference, tokens, images)[text_rows(tokens)]
    assert relative_error(prefill(load(file), tokens, images), expected) > 10 * tolerance("gemma3")


def test_with_mrope_an_image_may_take_several_micro_batches(models):
    file, reference = models("qwen3.5")
    model = load(file, ubatch_size=64)
    assert model.description.max_image_span_tokens is None
    tokens, images = image_prompt(model.description.hidden_size, [(21, 15)], (9, 12))
    expected = expected_logits(reference, tokens, images)[text_rows(tokens)]
    assert relative_error(prefill(model, tokens, images), expected) < tolerance("qwen3.5")


def long_prompt(model):
    """Return a prompt in which one image crosses a block's end, and another covers a whole block."""
    tokens, images = image_prompt(model.description.hidden_size, [(10, 3), (15, 20)], (TRANSFER_BLOCK - 9, 215, 12))
    return [token if token == STAND_IN else token % model.description.vocab_size for token in tokens], images


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["qwen3.5", "qwen4exp", "gemma3", "lfm2"])
def test_a_prefix_with_images_is_copied_and_restored_in_blocks(models, name, monkeypatch):
    monkeypatch.setattr(indexer_slots, "STAGED_POSITIONS", TRANSFER_BLOCK)
    model = load(models(name)[0])
    tokens, images = long_prompt(model)
    expected = prefill(model, tokens, images)[-12:]
    end = images[-1].end
    slots = model.new_cache(3, 1024)
    model.forward(slots, [Segment(0, 0, tokens[:end], end, images)], logit_rows=[])
    state = model.save_state(slots, 0, end)
    blocks = [(min(start + TRANSFER_BLOCK, end), start) for start in range(0, end, TRANSFER_BLOCK)]
    for block in blocks:
        model.copy_kv(slots, 0, 1, *block)
    saved = {}
    for block in reversed(blocks):
        saved[block] = model.save_kv(slots, 0, *block)
        model.free_slot(slots, 0, keep=block[1])
    restarted = model.new_cache(1, 1024)
    for block in blocks:
        model.restore_kv(restarted, saved[block], 0, *block)

    for kv_cache, slot in ((slots, 1), (restarted, 0)):
        model.restore_state(kv_cache, state, slot)
        rest = Segment(slot, end, tokens[end:], len(tokens), without_embeddings(images))
        assert relative_error(model.forward(kv_cache, [rest]).logits, expected) < tolerance(name)


@pytest.mark.parametrize(("name", "role"), [("qwen3.5", None), ("qwen3.5", "draft model"), ("lfm2", None)])
def test_a_recurrent_state_is_rolled_back_across_small_images(models, name, role):
    """The role of a draft model turns snapshots off."""
    model = load(models(name)[0], role=role)
    dice = random.Random(1)
    tokens, images = image_prompt(model.description.hidden_size, [(3, 2), (1, 3)], (20, 2, 3))
    tokens = [token if token == STAND_IN else token % model.description.vocab_size for token in tokens]
    expected = prefill(model, tokens, images)[-1]
    slots = model.new_cache(1, 64)
    for floor in range(19, len(tokens)):
        model.forward(slots, [Segment(0, 0, tokens, floor, images)], logit_rows=[])
        boundaries = [at for at in range(floor, len(tokens)) if not any(one.start < at < one.end for one in images)]
        start = dice.choice(boundaries)
        later = [image if image.end > start else replace(image, embeddings=None) for image in images]
        logits = model.forward(slots, [Segment(0, start, tokens[start:], images=later)]).logits
        assert relative_error(logits[-1], expected) < tolerance(name), (floor, start)


def test_the_longest_image_fits_beside_full_sliding_windows(models):
    model = load(models("gemma3")[0], with_images=True)
    tokens, images = image_prompt(model.description.hidden_size, [(32, 16)], (60, 3))
    slots = model.new_cache(8, 600)
    model.forward(slots, [Segment(slot, 0, [slot] * 60, 60) for slot in range(7)], logit_rows=[])
    logits = model.forward(slots, [Segment(7, 0, tokens, len(tokens), images)], logit_rows=[len(tokens) - 1]).logits
    assert relative_error(logits[0], prefill(model, tokens, images)[-1]) < tolerance("gemma3")


@pytest.mark.parametrize("engine_name", ["packed", pytest.param("llama.cpp", marks=pytest.mark.slow)])
def test_gemma_4_takes_an_image_of_its_full_resolution_on_request(models, engine_name, tmp_path):
    """The prompt is longer than the ring buffers."""
    file, reference = models("gemma4-experts")
    file = shutil.copy(file, tmp_path)
    gguf.GGUFReader(file, "r+").fields["gemma4.context_length"].parts[-1][0] = 4096
    if engine_name == "packed":
        model = register.choose(
            open_target(file), ModelEngineOptions("packed", dtype="fp32", image_span_tokens=1120)
        ).load()
    else:
        model = load(file, with_images=True, image_span_tokens=1120)
    assert model.description.max_image_span_tokens == 1120
    assert model.description.window
    tokens, images = image_prompt(model.description.hidden_size, [(40, 28)], (60, 3))
    expected = expected_logits(reference, tokens, images)[text_rows(tokens)]
    assert relative_error(prefill(model, tokens, images), expected) < tolerance("gemma4")


def test_an_image_that_would_abort_the_library_is_refused(models):
    model = load(models("gemma3")[0], ubatch_size=64)
    hidden_size = model.description.hidden_size
    tokens, images = image_prompt(hidden_size)
    narrow = ImageSpan(7, 5, 3, images[0].embeddings[:, :8])
    for wrong in (without_embeddings(images), [narrow, images[1]]):
        with pytest.raises(ValueError, match="needs embeddings of the shape"):
            prefill(model, tokens, wrong)
    with pytest.raises(ValueError, match="cut the image"):
        prefill(model, tokens[:10], images)
    with pytest.raises(ValueError, match="not fit one"):
        prefill(model, *image_prompt(hidden_size, [(9, 9)], (3, 3)))
