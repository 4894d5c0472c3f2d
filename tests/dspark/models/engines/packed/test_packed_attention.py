"""The compiled pass's attention over several spans, where bundles of queries share one reading of the KV cache."""

from copy import replace

import numpy as np
import pytest

from dspark.drafters.small_model.contexts import ModelContexts
from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.segments import Segment, TokenTree
from dspark.native import step_library
from tests.dspark.models.random_sources import source_of

pytestmark = [
    pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built"),
    pytest.mark.parametrize("instructions", step_library.usable_instructions()),
]
LENGTH = 1152
TOKENS = [(7 * n * n + n) % 61 for n in range(1100)]
# Five heads share a kv head, so that tiles and bundles end inside a row. The window is longer than a span.
CONFIG = DecoderConfig(64, 64, 2, 5, 1, 64, 64, 1e-5, LENGTH, True, windows=(0, 530))
ONE_LAYER = replace(CONFIG, layers=1, windows=(), unrotated_layers=(0,))
CACHE_FORMATS = {"int8": {"kv_bytes": 1}, "int16": {"int16_kv": True}, "fp16": {}}
TOLERANCES = {"int8": 0.02, "int16": 0.002}
# The unit of 16-bit integers is a power of two, so only some sizes come near the largest codes.
SCALES_WITHIN_AN_OCTAVE = 2 ** (np.arange(4) / 4)


def logits_of(model, cache, start, count):
    return model.forward(cache, [Segment(0, start, TOKENS[start : start + count])]).logits.copy()


def prefilled(stored, config=CONFIG, **options):
    model = PackedTarget(config, stored, threads=1, **options)
    return logits_of(model, model.new_cache(1, LENGTH), 0, len(TOKENS))


def with_projections(config, **changes):
    """Return random tensors, in which the first layer's projections are changed by these functions of their weights."""
    stored = dict(source_of(config).stored())
    for projection, change in changes.items():
        name = f"model.layers.0.self_attn.{projection}_proj.weight"
        values = np.array(change(as_floats(stored[name])), np.float32)
        stored[name] = StoredTensor(0, values.view(np.uint8), values.shape)
    return stored


def repeat_first_row(rows):
    return np.tile(rows[:1], (len(rows), 1))


def last_logits(stored, tokens, **options):
    model = PackedTarget(ONE_LAYER, stored, threads=1, **options)
    cache = model.new_cache(1, LENGTH)
    model.forward(cache, [Segment(0, 0, tokens[:-1])], logit_rows=())
    return model.forward(cache, [Segment(0, len(tokens) - 1, tokens[-1:])]).logits.copy()


@pytest.mark.expensive_except("*int16*")
@pytest.mark.parametrize("cache_format", ["int8", "int16", "fp16"])
def test_a_row_has_the_same_bits_with_any_drafts_chunks_and_threads(cache_format, instructions):
    stored = dict(source_of(CONFIG).stored())
    wanted = prefilled(stored, **CACHE_FORMATS[cache_format], instructions=instructions)
    for threads in (1, 3):
        model = PackedTarget(CONFIG, stored, **CACHE_FORMATS[cache_format], instructions=instructions, threads=threads)
        cache = model.new_cache(1, LENGTH)
        start = 0
        for count in (505, 1, 2, 7, 16, 477, 3, 4, 5, 6, 1, 16, 17, 40):
            model.forward(cache, [Segment(0, start, [60] * 6)], logit_rows=())  # rejected drafts
            assert np.array_equal(logits_of(model, cache, start, count), wanted[start : start + count])
            start += count
        assert start == len(TOKENS)


def test_products_of_integers_are_close_to_those_of_floats(instructions):
    stored = dict(source_of(CONFIG).stored())
    wanted = prefilled(stored, kv_bytes=4, instructions=instructions)
    in_fp16 = prefilled(stored, instructions=instructions)
    for cache_format, tolerance in TOLERANCES.items():
        found = prefilled(stored, **CACHE_FORMATS[cache_format], instructions=instructions)
        assert 0 < (found - wanted).std() < tolerance * wanted.std()
        assert not np.array_equal(found, in_fp16), "fp16 is within the tolerance too, and must not stand in"


def test_outlier_channels_of_the_keys_spoil_no_integer_cache(instructions):
    """Four channels, which no query reads, are a hundred times as large as the others, as with Qwen2.5's key biases."""
    outliers = [30, 31, 62, 63]

    def scale_outliers(rows, factor):
        heads = rows.reshape(-1, ONE_LAYER.head_dim, ONE_LAYER.hidden_size).copy()
        heads[:, outliers] *= factor
        return heads.reshape(rows.shape)

    stored = with_projections(
        ONE_LAYER, q=lambda rows: scale_outliers(rows, 0), k=lambda rows: scale_outliers(rows, 100)
    )
    wanted = last_logits(stored, TOKENS[:20], kv_bytes=4, instructions=instructions)
    errors = {
        name: (last_logits(stored, TOKENS[:20], **options, instructions=instructions) - wanted).std() / wanted.std()
        for name, options in CACHE_FORMATS.items()
    }
    assert errors["int16"] < 0.01
    assert errors["int8"] < TOLERANCES["int8"]


@pytest.mark.parametrize("cache_format", TOLERANCES)
def test_even_weights_on_the_largest_values_overflow_no_sum(cache_format, instructions):
    """With queries of zero and equal dimensions of a value, every product has the largest codes that it can have."""
    for scale in SCALES_WITHIN_AN_OCTAVE:
        stored = with_projections(ONE_LAYER, q=np.zeros_like, v=lambda rows, by=scale: by * repeat_first_row(rows))
        found = last_logits(stored, [9] * 520, **CACHE_FORMATS[cache_format], instructions=instructions)
        wanted = last_logits(stored, [9] * 520, kv_bytes=4, instructions=instructions)
        assert np.abs(found - wanted).max() < 0.02 * np.abs(wanted).max()


@pytest.mark.parametrize("cache_format", TOLERANCES)
def test_a_query_that_is_parallel_to_its_keys_overflows_no_sum(cache_format, instructions):
    for scale in SCALES_WITHIN_AN_OCTAVE:
        stored = with_projections(ONE_LAYER, q=repeat_first_row, k=lambda rows, by=scale: by * repeat_first_row(rows))
        found = last_logits(stored, TOKENS[:20], **CACHE_FORMATS[cache_format], instructions=instructions)
        wanted = last_logits(stored, TOKENS[:20], kv_bytes=4, instructions=instructions)
        assert np.abs(found - wanted).max() < 10 * TOLERANCES[cache_format] * np.abs(wanted).max()


@pytest.mark.parametrize("scale", [0, 1e-30, 1e-5, 1e5])
def test_sixteen_bit_integers_hold_values_of_any_usual_size(scale, instructions):
    stored = with_projections(ONE_LAYER, v=lambda rows: scale * rows)
    found = last_logits(stored, TOKENS[:20], int16_kv=True, instructions=instructions)
    wanted = last_logits(stored, TOKENS[:20], kv_bytes=4, instructions=instructions)
    assert (found - wanted).std() < TOLERANCES["int16"] * wanted.std()


@pytest.mark.parametrize("scale", [1e20, np.inf, np.nan])
@pytest.mark.parametrize("projection", ["k", "v"])
def test_what_sixteen_bit_integers_cannot_hold_spoils_the_logits(projection, scale, instructions):
    """A pass that is broken must not look sound, because the engine ends only requests whose logits are not finite."""
    stored = with_projections(ONE_LAYER, **{projection: lambda rows: scale * rows})
    assert not np.isfinite(last_logits(stored, TOKENS[:20], int16_kv=True, instructions=instructions)).any()


def with_trees(config, text_length, **options):
    """Return the contexts of a draft model whose only slot holds a text, and then the trunk 1, 2, 3."""
    model = PackedTarget(config, dict(source_of(config).stored()), threads=2, **options)
    assert model.description.computes_trees
    contexts = ModelContexts(model, 1, 600, tree_capacity=620)
    contexts.open(0, None)
    contexts.text(0).extend(TOKENS[:text_length])
    contexts.logits([(0, [1, 2, 3])])
    return contexts


@pytest.mark.parametrize("cache_format", CACHE_FORMATS)
@pytest.mark.parametrize("text_length", [2, 506])  # the second tree lies in two splits
def test_each_branch_of_a_tree_has_the_logits_of_its_own_text(cache_format, text_length, instructions):
    options = {**CACHE_FORMATS[cache_format], "instructions": instructions}
    contexts = with_trees(replace(CONFIG, windows=()), text_length, **options)
    batches = [[(9,), (1, 7), (1, 2, 3, 4), (1, 2, 8, 8)], [(1, 7, 5), (9, 6), (1, 2, 8, 8, 8)]]
    in_tree = {}
    for paths in batches:
        answers = contexts.branch_logits(0, [(path, 1) for path in paths], max_rows=5)
        in_tree |= {path: logits.copy() for path, logits in zip(paths, answers, strict=True)}
    for path, logits in in_tree.items():
        expected = contexts.logits([(0, path)]).logits
        assert np.abs(logits - expected).max() < TOLERANCES.get(cache_format, 0.001) * expected.std()


def test_a_window_may_leave_a_branch_nothing_to_see_in_a_split(instructions):
    contexts = with_trees(replace(CONFIG, windows=(0, 4), max_context=516), 500, instructions=instructions)
    answers = contexts.branch_logits(0, [((token,), 1) for token in range(12)], max_rows=12)
    assert np.isfinite(answers).all()


def test_a_tree_ends_with_its_slot(instructions):
    contexts = with_trees(ONE_LAYER, 597, instructions=instructions)
    paths = [((token,), 1) for token in range(12)]
    assert [len(contexts.branch_logits(0, paths, max_rows=9)) for _ in range(4)] == [9, 9, 2, 0]


@pytest.mark.parametrize("tree", [TokenTree(4, [3]), TokenTree(4, [3, 5]), TokenTree(4, [2, 4]), TokenTree(5, [4])])
def test_a_tree_that_does_not_fit_its_segment_is_refused(tree, instructions):
    model = PackedTarget(ONE_LAYER, dict(source_of(ONE_LAYER).stored()), instructions=instructions)
    with pytest.raises(ValueError, match="tree"):
        model.forward(model.new_cache(1, 32), [Segment(0, 4, [1, 2], tree=tree)])
