"""Image embeddings in the packed pass, held to transformers: M-RoPE for Qwen, attention within an image for Gemma."""

from copy import replace

import numpy as np
import pytest

from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.dspark.models.image_cases import NAMES, expected_logits, image_model, image_prompt

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the native pass is not compiled")


@pytest.fixture(scope="module", params=NAMES)
def reference(request):
    return image_model(request.param)


@pytest.fixture(scope="module")
def source(reference, tmp_path_factory):
    directory = tmp_path_factory.mktemp("images")
    reference.save_pretrained(directory)
    return open_target(str(directory))


def load(source, max_positions=64, **changes):
    tensors = dict(quantize.expanded(source.stored()))
    return PackedTarget(replace(source.config, **changes), tensors, max_positions=max_positions, kv_bytes=4)


def prefill(model, tokens, images):
    return model.forward(model.new_cache(1, len(tokens)), [Segment(0, 0, tokens, images=images)]).logits.copy()


def relative_error(logits, expected):
    return np.abs(logits - expected).max() / np.abs(expected).max()


def test_logits_equal_those_of_transformers(reference, source):
    tokens, images = image_prompt(source.config.hidden_size)
    expected = expected_logits(reference, tokens, images)
    assert relative_error(prefill(load(source), tokens, images), expected) < 2e-5

    mistakes = [{"image_attention": kind} for kind in ("causal", "all_layers", "window_layers")]
    if source.config.mrope_section:
        mistakes = [{"mrope_section": ()}, {"mrope_section": (4, 0, 0)}]
    for mistake in mistakes:
        if replace(source.config, **mistake) != source.config:
            assert relative_error(prefill(load(source, **mistake), tokens, images), expected) > 1e-3, mistake


def test_chunks_neighbours_and_rejected_drafts_change_no_bit(source):
    model = load(source)
    tokens, images = image_prompt(source.config.hidden_size)
    whole = prefill(model, tokens, images)
    text = list(range(10, 10 + len(tokens)))
    text_alone = prefill(model, text, ())

    prompt_end = images[-1].end + 1
    cut = images[0].end if model.description.needs_whole_image_spans else images[0].start + 7
    cache = model.new_cache(2, 64)
    for start, end in ((0, cut), (cut, prompt_end)):
        segments = [Segment(0, start, text[start:end], end), Segment(1, start, tokens[start:end], end, images)]
        logits = model.forward(cache, segments).logits
        assert np.array_equal(logits, np.concatenate([text_alone[start:end], whole[start:end]]))

    computed = [replace(image, embeddings=None) for image in images]
    for start in range(prompt_end, len(tokens) - 1, 2):
        accepted = tokens[start : start + 2]
        logits = model.forward(cache, [Segment(1, start, [*accepted, 1, 2], images=computed)]).logits
        assert np.array_equal(logits[:2], whole[start : start + 2])


def test_a_long_prompt_is_not_cut_inside_an_image(reference, source):
    """Ring buffers make a model with sliding windows run this prompt in two passes, the first of 521 tokens at most."""
    tokens, images = image_prompt(source.config.hidden_size, grids=[(6, 5)], text_lengths=(505, 5))
    model = load(source, max_positions=len(tokens), max_context=len(tokens))
    assert relative_error(prefill(model, tokens, images), expected_logits(reference, tokens, images)) < 1e-4


def test_an_image_that_cannot_be_computed_is_refused(source):
    model = load(source)
    tokens, images = image_prompt(source.config.hidden_size)
    with pytest.raises(ValueError, match="needs embeddings of shape"):
        prefill(model, tokens, [replace(images[0], embeddings=None), images[1]])
    if model.description.needs_whole_image_spans:
        with pytest.raises(ValueError, match="one segment must hold all of it"):
            prefill(model, tokens[: images[0].end - 1], images)
