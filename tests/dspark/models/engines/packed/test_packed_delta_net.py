"""The gated delta rule in the compiled pass: what was taken back, replayed or restored changes no bit of a row."""

import random
from copy import replace
from functools import cache

import numpy as np
import pytest

from dspark.models.config import MAX_REPLAY_TOKENS, DecoderConfig, DeltaNet
from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import from_floats
from dspark.models.segments import FINAL_NORM, Segment
from dspark.models.shapes import target_shapes
from dspark.native import step_library

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
TOKENS = [(37 * n * n + 11) % 96 for n in range(90)]
NET = DeltaNet(layers=(0, 2), key_heads=2, value_heads=6, key_dim=32, value_dim=64, convolution=4)
CONFIG = DecoderConfig(96, 64, 3, 2, 1, 64, 64, 1e-6, 128, True, delta_net=NET, attention_gate=True, rotary_dim=16)


@cache
def weights():
    draw = np.random.default_rng(1).normal
    values = {name: draw(size=shape) * shape[-1] ** -0.5 for name, shape in target_shapes(CONFIG).items()}
    for name, value in values.items():
        if name.endswith("decay.weight"):  # from a long memory to none
            value[:] = -np.geomspace(0.01, 200, len(value))
        if "norm" in name:
            value += 1
    return {name: value.astype(np.float32) for name, value in values.items()}


def packed(quantization="int8", config=CONFIG, **options):
    stored = quantize.quantized(((name, from_floats(value)) for name, value in weights().items()), quantization)
    return PackedTarget(config, dict(stored), **{"threads": 1} | options)


def whole(model, tokens=TOKENS):
    return model.forward(model.new_cache(1, 128), [Segment(0, 0, tokens)]).logits.copy()


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("seed", range(3))
def test_rejected_drafts_leave_no_trace(instructions, seed):
    model, rng = packed(instructions=instructions, threads=1 + seed), random.Random(seed)
    texts = [TOKENS, TOKENS[::-1], TOKENS[5:]]
    wanted, kept, ends = [whole(model, text) for text in texts], model.new_cache(3, 128), [0, 0, 0]
    while slots := [slot for slot in rng.sample(range(3), 3) if ends[slot] < len(texts[slot])]:
        right = [texts[slot][ends[slot] : ends[slot] + rng.choice([1, 1, 2, 3, 9, 30])] for slot in slots]
        wrong = [rng.choices(range(96), k=rng.choice([0, 1, 4, MAX_REPLAY_TOKENS])) for _ in slots]
        segments = [Segment(slot, ends[slot], a + b) for slot, a, b in zip(slots, right, wrong, strict=True)]
        logits = model.forward(kept, segments).logits
        for segment, accepted in zip(segments, map(len, right), strict=True):
            assert np.array_equal(logits[:accepted], wanted[segment.slot][segment.start :][:accepted])
            logits, ends[segment.slot] = logits[len(segment.tokens) :], segment.start + accepted


@pytest.mark.parametrize("accepted", range(5))
def test_a_draft_model_takes_back_rows_of_several_passes(accepted):
    model = packed()
    wanted, kept = whole(model), model.new_cache(1, 128)
    model.forward(kept, [Segment(0, 0, TOKENS[:40], rollback_floor=40)], logit_rows=[])
    for index, token in enumerate((TOKENS[40 : 40 + accepted] + [7] * 5)[:5]):
        model.forward(kept, [Segment(0, 40 + index, [token], rollback_floor=40)])
    start = 40 + accepted
    assert np.array_equal(model.forward(kept, [Segment(0, start, TOKENS[start:])]).logits, wanted[start:])


@pytest.mark.parametrize("position", [1, 2, 26, 27, 49, 50])
def test_a_saved_state_serves_another_slot_again_and_again(position):
    model = packed()
    wanted, kept = whole(model), model.new_cache(2, 128)
    model.forward(kept, [Segment(1, 0, TOKENS[: 50 if position > 2 else 5]), Segment(0, 0, TOKENS[::-1])])
    state, rows = model.save_state(kept, 1, position), model.save_kv(kept, 1, position)
    assert state[1].nbytes <= model.description.saved_state_bytes
    model.free_slot(kept, 1)
    for slot in (0, 1, 0):
        model.restore_kv(kept, rows, slot, position)
        model.restore_state(kept, state, slot)
        found = model.forward(kept, [Segment(slot, position, TOKENS[position:])]).logits
        assert np.array_equal(found, wanted[position:])


def test_a_segment_without_its_state_is_refused_and_spoils_nothing():
    model = packed()
    wanted, kept = whole(model), model.new_cache(2, 128)
    model.forward(kept, [Segment(0, 0, TOKENS[:50]), Segment(1, 0, TOKENS[::-1][:50])])
    model.copy_kv(kept, 0, 1, 40)
    good = Segment(0, 50, TOKENS[50:])
    for segments in (
        [Segment(0, 49 - MAX_REPLAY_TOKENS, [1])],
        [Segment(0, 51, [1])],
        [good, Segment(1, 40, [1])],
        [good, good],
    ):
        with pytest.raises(ValueError, match="recurrent state"):
            model.forward(kept, segments)
    assert np.array_equal(model.forward(kept, [good]).logits, wanted[50:])


def test_a_slot_that_starts_again_forgets_a_state_that_is_not_finite():
    model = packed()
    wanted, kept = whole(model), model.new_cache(1, 128)
    for memory in kept.states._allocations:
        np.frombuffer(memory, np.float32)[:] = np.nan
    assert np.array_equal(model.forward(kept, [Segment(0, 0, TOKENS)]).logits, wanted)


def test_the_order_of_value_heads_matters():
    assert not np.allclose(whole(packed()), whole(packed(config=replace(CONFIG, delta_net=replace(NET, tiled=True)))))


def test_the_tap_behind_the_last_norm_is_what_the_head_reads():
    model = packed("none")
    kept, segments = model.new_cache(1, 128), [Segment(0, 0, TOKENS)]
    read = model.forward(kept, segments).hidden.copy()
    taps = model.forward(kept, segments, tap_layers=[1, FINAL_NORM], logit_rows=[]).taps
    assert np.allclose((taps[:, 64:].astype(np.uint32) << 16).view(np.float32), read, rtol=2**-8, atol=0)
