"""Qwen4 in the compiled pass: drafts, batches, threads, copies and restores change no bit of a row."""

import random
from copy import replace

import numpy as np
import pytest
from gguf import GGMLQuantizationType as Kind

from dspark.models.config import MAX_REPLAY_TOKENS, HyperConnections
from dspark.models.description import PANEL
from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.native_support import obstacle
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.saved import TRANSFER_BLOCK
from dspark.models.segments import FINAL_NORM, Segment
from dspark.native import step_library
from tests.dspark.models.engines.packed.qwen4_targets import CONFIG, DENSE, packed, tensors_of, text_of
from tests.dspark.parallel.families import relative_error

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
TEXT = text_of(90)
each_kv_format = pytest.mark.parametrize("kv_bytes", [1, 2, 4])


def with_indexer(config=CONFIG, **sizes):
    return replace(config, indexer=replace(config.indexer, **sizes))


def logits_of(model, tokens=TEXT):
    return model.forward(model.new_cache(1, len(tokens)), [Segment(0, 0, tokens)]).logits.copy()


def decode_with_wrong_drafts(model, texts, rng, accepted_counts):
    """Run the texts side by side in pieces of random length, and compare every row with that of a single pass."""
    expected = [logits_of(model, text) for text in texts]
    cache = model.new_cache(len(texts), 1024)
    ends = [0] * len(texts)
    while slots := [slot for slot in rng.sample(range(len(texts)), len(texts)) if ends[slot] < len(texts[slot])]:
        model.use_threads(rng.choice([1, 2, 3]))
        accepted = {slot: texts[slot][ends[slot] :][: rng.choice(accepted_counts)] for slot in slots}
        drafts = {slot: rng.choices(range(96), k=rng.choice([0, 1, 2, 4, MAX_REPLAY_TOKENS])) for slot in slots}
        segments = [Segment(slot, ends[slot], accepted[slot] + drafts[slot]) for slot in slots]
        logits = model.forward(cache, segments).logits
        for segment in segments:
            count = len(accepted[segment.slot])
            assert np.array_equal(logits[:count], expected[segment.slot][segment.start :][:count])
            logits = logits[len(segment.tokens) :]
            ends[segment.slot] += count


@pytest.mark.expensive_except("*-2")
@each_kv_format
@pytest.mark.parametrize("instructions", step_library.usable_instructions())
def test_a_row_has_the_same_bits_in_any_batch(instructions, kv_bytes):
    model = packed(instructions=instructions, kv_bytes=kv_bytes)
    decode_with_wrong_drafts(model, [TEXT, text_of(70, 1), text_of(45, 2)], random.Random(kv_bytes), [1, 1, 2, 3, 30])


@pytest.mark.parametrize("block_tokens", [2, 16])
def test_the_same_holds_for_other_blocks_and_without_experts(block_tokens):
    model = packed(with_indexer(DENSE, block_tokens=block_tokens))
    decode_with_wrong_drafts(model, [TEXT, text_of(70, 1)], random.Random(0), [1, 2, 3, 30])


def test_threads_that_share_the_spans_of_a_row_change_no_bit():
    """A row attends to up to three spans here, and the indexer scores its blocks in several pieces."""
    model = packed(with_indexer(budget_tokens=520))
    decode_with_wrong_drafts(model, [text_of(700)], random.Random(0), [1, 1, 2, 3, 50])


@pytest.mark.expensive_except("*-41")
@pytest.mark.parametrize("start", range(40, 44))
@pytest.mark.parametrize("accepted", range(1, 6))
def test_drafts_can_be_rejected_at_every_place_in_a_block(start, accepted):
    model = packed()
    cache = model.new_cache(1, 128)
    end = start + accepted
    model.forward(cache, [Segment(0, 0, TEXT[:start])], logit_rows=[])
    model.forward(cache, [Segment(0, start, TEXT[start:end] + [7] * 6)])
    found = model.forward(cache, [Segment(0, end, TEXT[end:])]).logits.copy()
    assert np.array_equal(found, logits_of(model)[end:])


@pytest.mark.expensive
@each_kv_format
@pytest.mark.parametrize("position", [1, 2, 9, 276, 277, 278, 279, 300])
def test_a_prefix_that_ends_anywhere_serves_another_slot_and_another_cache(position, kv_bytes):
    """The prefix travels in blocks of the prefix cache, and the slot that it comes from has gone on beyond it."""
    model = packed(kv_bytes=kv_bytes)
    text = text_of(330)
    expected = logits_of(model, text)[position:]
    source_end = min(position + 5, 300)
    cache = model.new_cache(2, 400)
    other_cache = model.new_cache(1, 700)
    model.forward(cache, [Segment(0, 0, text_of(330, 1)), Segment(1, 0, text[:source_end])], logit_rows=[])
    state = model.save_state(cache, 1, position)
    assert state[1].nbytes <= model.description.saved_state_bytes
    for start in range(0, position, TRANSFER_BLOCK):
        end = min(position, start + TRANSFER_BLOCK)
        rows = model.save_kv(cache, 1, min(source_end, start + TRANSFER_BLOCK), start)
        assert rows[1].nbytes <= (end - start + PANEL) * model.description.position_bytes
        model.restore_kv(other_cache, rows, 0, end, start)
        model.copy_kv(cache, 1, 0, end, start)
    model.free_slot(cache, 1)
    for destination in (cache, other_cache):
        model.restore_state(destination, state, 0)
        assert np.array_equal(model.forward(destination, [Segment(0, position, text[position:])]).logits, expected)


@each_kv_format
def test_the_description_has_the_size_of_a_position(kv_bytes):
    model = packed(kv_bytes=kv_bytes)
    assert model.saved_bytes(model.new_cache(1, 512), 256) == 256 * model.description.position_bytes


def test_a_slot_goes_on_after_its_later_positions_are_freed():
    model = packed()
    text = text_of(400)
    cache = model.new_cache(1, 1024)
    model.forward(cache, [Segment(0, 0, text[:258] + [7] * 20)], logit_rows=[])
    model.free_slot(cache, 0, keep=258)
    found = model.forward(cache, [Segment(0, 258, text[258:])]).logits.copy()
    assert np.array_equal(found, logits_of(model, text)[258:])


def test_a_slot_that_starts_again_reads_nothing_of_its_last_request():
    model = packed()
    expected = logits_of(model)
    cache = model.new_cache(1, 128)
    for memory in (*cache.states._allocations, cache._rows._memory):
        np.frombuffer(memory, np.uint8)[:] = 0xFF  # NaN in every format
    assert np.array_equal(model.forward(cache, [Segment(0, 0, TEXT)]).logits, expected)


@pytest.mark.parametrize("rows", [[89], [3, 50, 51, 88], [88, 3]])
@pytest.mark.parametrize("tap_layers", [(), (3, FINAL_NORM)])
def test_logits_of_some_rows_are_those_of_all(rows, tap_layers):
    model = packed()
    expected = logits_of(model)[rows]
    result = model.forward(model.new_cache(1, 128), [Segment(0, 0, TEXT)], tap_layers=tap_layers, logit_rows=rows)
    assert np.array_equal(result.logits, expected)


def test_attention_reads_no_block_that_was_not_selected():
    """With queries of zeros all scores tie, so the first four blocks win. A masked NaN would still spoil a sum."""
    stored = dict(tensors_of(CONFIG, "none"))
    for name, tensor in stored.items():
        if name.endswith("indexer.q_proj.weight"):
            stored[name] = replace(tensor, storage=np.zeros_like(tensor.data))
    model = packed(stored=stored, kv_bytes=4)
    expected = logits_of(model)
    cache = model.new_cache(1, 128)
    model.forward(cache, [Segment(0, 0, TEXT[:61])], logit_rows=[])
    *keys_and_values, _raw_keys, _block_keys = cache._rows.views(0, 16, 60)
    for view in keys_and_values:
        view.view(np.float32)[...] = np.nan
    assert np.array_equal(model.forward(cache, [Segment(0, 61, TEXT[61:])]).logits, expected[61:])


@pytest.mark.parametrize(("kv_bytes", "tolerance"), [(2, 0.003), (1, 0.03)])
def test_a_smaller_kv_cache_is_close_to_one_in_floats(kv_bytes, tolerance):
    config = with_indexer(DENSE, budget_tokens=128)  # which leaves no choice that rounding could change
    found, expected = (logits_of(packed(config, "none", kv_bytes=size)) for size in (kv_bytes, 4))
    assert 0 < relative_error(found, expected) < tolerance


@pytest.mark.parametrize("hidden_size", [256, 64])
def test_mixers_in_a_k_quant_keep_their_values(hidden_size):
    """With a `hidden_size` of 64, one block of Q4_K spans all four streams."""
    connections = HyperConnections(streams=4, rank=hidden_size)
    config = with_indexer(replace(DENSE, hidden_size=hidden_size, hyper_connections=connections), budget_tokens=128)
    stored = dict(tensors_of(config, "none"))
    rng = np.random.default_rng(0)
    for name, tensor in stored.items():
        if "mixer" in name and len(tensor.shape) == 2 and tensor.shape[1] % 256 == 0:
            rows, inputs = tensor.shape
            blocks = rng.integers(256, size=(rows, inputs // 256, 144), dtype=np.uint8)
            blocks[..., :4] = np.float16([2e-4, 15e-4]).view(np.uint8)
            stored[name] = StoredTensor(Kind.Q4_K, blocks.reshape(rows, -1), tensor.shape)
    expected = logits_of(packed(config, stored=dict(quantize.expanded(stored.items()))))
    model = packed(config, stored=stored)
    assert 0 < relative_error(logits_of(model), expected) < 0.03
    decode_with_wrong_drafts(model, [TEXT], random.Random(0), [1, 2, 30])


def test_what_the_pass_cannot_compute_is_refused():
    assert "hc_lowrank" in obstacle(replace(CONFIG, hyper_connections=HyperConnections(streams=4, rank=96)))
    assert "multiples of 32" in obstacle(with_indexer(head_dim=48))
    with pytest.raises(ValueError, match="needs their table"):
        PackedTarget(CONFIG, tensors_of(CONFIG, "none"))
