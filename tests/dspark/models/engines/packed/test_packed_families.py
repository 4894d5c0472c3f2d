"""Experts, sinks and heads that differ by layer in the compiled pass: a row's bits, and the rows of the cache."""

from copy import replace

import numpy as np
import pytest

from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import as_floats, from_floats
from dspark.models.segments import Segment
from dspark.models.shapes import target_shapes
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.dspark.models.family_cases import CASES, random_model

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built"),
]
TOKENS = [(37 * n * n + 11) % 288 for n in range(70)]


@pytest.fixture(scope="module", params=["qwen2-experts", "gpt-oss", "gemma4-small", "gemma4-experts", "muse-glimmer"])
def source(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp(request.param)
    random_model(CASES[request.param]).save_pretrained(directory)
    return open_target(str(directory))


def packed(source, quantization="int8", **options):
    stored = dict(quantize.quantized(source.stored(), quantization))
    return PackedTarget(source.config, stored, max_positions=96, **options)


def logits_of(model, *segments, slots=2):
    return model.forward(model.new_cache(slots, 96), segments).logits.copy()


@pytest.mark.expensive_except("gpt-oss-*")
@pytest.mark.parametrize("quantization", ["none", "int8", "int4"])
@pytest.mark.parametrize("instructions", step_library.usable_instructions())
def test_a_row_has_the_same_bits_in_any_company(source, instructions, quantization):
    model = packed(source, quantization, instructions=instructions, threads=1)
    whole, cache, start = logits_of(model, Segment(0, 0, TOKENS)), model.new_cache(3, 96), 0
    for count in range(1, 12):
        others = [Segment(slot, 0, TOKENS[slot : slot + count % 4 * 3]) for slot in (1, 2) if count % 4]
        found = model.forward(cache, [*others, Segment(0, start, TOKENS[start : start + count])]).logits
        assert np.array_equal(found[-count:], whole[start : start + count])
        start += count


@pytest.mark.expensive_except("*-wanted1")
@pytest.mark.parametrize("wanted", [[69], [0, 1, 30], [30, 0, 1], [4, 4], range(1, 70)])
def test_rows_without_logits_change_no_bit_of_the_others(source, wanted):
    model = packed(source)
    whole, cache = logits_of(model, Segment(0, 0, [*TOKENS, 5])), model.new_cache(1, 96)
    model.forward(cache, [Segment(0, 0, TOKENS)], logit_rows=[])
    assert np.array_equal(model.forward(cache, [Segment(0, 70, [5])]).logits[0], whole[70])
    assert np.array_equal(model.forward(cache, [Segment(0, 0, TOKENS)], logit_rows=wanted).logits, whole[list(wanted)])


@pytest.mark.expensive_except("*-5")
@pytest.mark.parametrize("rows", [1, 5, 70])
def test_the_number_of_threads_changes_no_bit(source, rows):
    one, *more = (logits_of(packed(source, threads=threads), Segment(0, 0, TOKENS[:rows])) for threads in (1, 2, 7))
    assert all(np.array_equal(found, one) for found in more)


def test_an_expert_with_more_rows_than_a_batch_holds(source):
    """Equal requests choose equal experts."""
    model, slots = packed(source), 1100
    found = model.forward(model.new_cache(slots, 2), [Segment(slot, 0, TOKENS[:2]) for slot in range(slots)]).logits
    assert (found.reshape(slots, 2, -1).copy() == logits_of(model, Segment(0, 0, TOKENS[:2]))).all()


@pytest.mark.parametrize("kv_bytes", [1, 2])
def test_copied_rows_serve_like_computed_ones(source, kv_bytes):
    model = packed(source, kv_bytes=kv_bytes)
    cache = model.new_cache(3, 96)
    model.forward(cache, [Segment(2, 0, TOKENS), Segment(1, 0, TOKENS[::-1])])
    model.copy_kv(cache, 2, 1, 37)
    found = model.forward(cache, [Segment(1, 37, TOKENS[37:40])]).logits.copy()
    assert np.array_equal(found, logits_of(model, Segment(0, 0, TOKENS[:40]))[37:])


def test_a_row_that_is_not_finite_is_reported_and_spoils_no_other(source):
    """The fault must survive the MoE routing, the experts' limits and the cap of the logits."""
    stored = dict(source.stored())
    stored.setdefault("lm_head.weight", stored["model.embed_tokens.weight"])
    values = as_floats(stored["model.embed_tokens.weight"])
    values[5] = np.nan
    stored["model.embed_tokens.weight"] = from_floats(values)
    model = PackedTarget(replace(source.config, tied_embeddings=False), stored, max_positions=96)
    sound = logits_of(model, Segment(0, 0, [6, 7]))
    found = model.forward(model.new_cache(2, 96), [Segment(1, 0, [5]), Segment(0, 0, [6, 7])])
    assert found.argmax_ids == [-1, *sound.argmax(1)]
    assert np.array_equal(found.logits[1:], sound)


def test_a_row_reads_only_its_own_experts(source):
    config = source.config
    weights = sum(
        np.prod(shape) for name, shape in target_shapes(config).items() if len(shape) == 2 and _is_read(name, config)
    )
    experts = config.experts
    unused = 3 * config.layers * config.hidden_size * experts.width * (experts.count - experts.active) if experts else 0
    assert packed(source, "none").read_weights() == 4 * (weights - unused)
    assert packed(source).description.has_constant_pass_time == (experts is None)


def _is_read(name, config):
    return "embed_tokens" not in name or (config.tied_embeddings and name == "model.embed_tokens.weight")
