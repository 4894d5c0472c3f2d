"""Layers that keep only a window give the logits of layers that keep all, whatever is done to their slots."""

import random
from copy import replace

import numpy as np
import pytest

from dspark.models.config import RING_SPARE_TOKENS, DecoderConfig
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.dspark.models.random_sources import source_of
from tests.support import tiny_gguf

LENGTH = 1800
SOME = DecoderConfig(64, 32, 3, 2, 1, 32, 32, 1e-5, 2048, True, windows=(41, 0, 3), sinks=True)
CONFIGS = {
    "some layers": SOME,
    "all layers": replace(SOME, windows=(64,) * 3),
    "reusing layers": replace(SOME, layers=4, windows=(33, 0, 33, 0), window_heads=(2, 64), reusing_layers=2),
}
TEXTS = [random.Random(seed).choices(range(64), k=LENGTH) for seed in range(2)]


def check_any_calls(model, wanted, slots, steps, same):
    """Slots hold the beginning of one of the `TEXTS`, and rejected drafts. wanted: the logits of each text."""
    own, dice, cache = model.description, random.Random(1), model.new_cache(slots, LENGTH)
    texts, ends, kept, longest = [slot % 2 for slot in range(slots)], [0] * slots, [], 0
    for _ in range(steps):
        segments, rows, expected, first = [], [], [], 0
        for slot in dice.sample(range(slots), dice.randint(1, slots)):
            earliest = model.starts(cache, slot).start
            rollbacks = [max(earliest, ends[slot] - 40), earliest] if earliest > 0 else []
            start = dice.choice([ends[slot]] * 4 + rollbacks)
            count, wrong = dice.choice([1, 2, 9, 60, 300, RING_SPARE_TOKENS + 90]), dice.choice([0, 3, 32])
            start = start if start + count + wrong <= LENGTH else 0
            segments.append(Segment(slot, start, TEXTS[texts[slot]][start : start + count] + [7] * wrong))
            asked = [dice.randrange(count), count - 1, 0]
            rows += [first + row for row in asked]
            expected += [wanted[texts[slot]][start + row] for row in asked]
            ends[slot], first = start + count, first + count + wrong
        same(model.forward(cache, segments, logit_rows=rows).logits, np.array(expected))
        longest = max(longest, *ends)
        source, slot = dice.sample(range(slots), 2)
        if dice.random() < 0.4 and (count := dice.randint(model.starts(cache, source).start, ends[source])):
            kept.append(
                (texts[source], count, model.save_kv(cache, source, count), model.save_state(cache, source, count))
            )
            if dice.random() < 0.5:
                texts[slot], count, rows, state = dice.choice(kept)
                count = count if count > own.window else dice.randint(1, count)
                model.restore_kv(cache, rows, slot, count)
            else:
                texts[slot], _, _, state = kept[-1]
                model.copy_kv(cache, source, slot, count)
            model.restore_state(cache, state, slot)
            ends[slot] = count
    assert longest > 2 * own.ring_positions
    assert len(kept) > 1


def packed(config, **options):
    return PackedTarget(config, dict(source_of(config).stored()), threads=1, **options)


def whole(model, text):
    return model.forward(model.new_cache(1, LENGTH), [Segment(0, 0, text)]).logits.copy()


@pytest.mark.expensive_except("*cache_format1*")
@pytest.mark.parametrize("instructions", step_library.usable_instructions() if step_library.library() else [])
@pytest.mark.parametrize(
    ("name", "cache_format"),
    [
        ("some layers", {"kv_bytes": 1}),
        ("some layers", {"int16_kv": True}),
        ("all layers", {"kv_bytes": 4}),
        ("reusing layers", {"kv_bytes": 2}),
    ],
)
def test_packed_bits_are_those_without_a_ring(name, cache_format, instructions, monkeypatch):
    model = packed(CONFIGS[name], **cache_format, instructions=instructions)
    monkeypatch.setattr(DecoderConfig, "ring_window", lambda *_: 0)
    without = packed(CONFIGS[name], **cache_format, instructions=instructions)
    assert model.description.position_bytes < without.description.position_bytes
    check_any_calls(model, [whole(without, text) for text in TEXTS], 3, 20, np.testing.assert_array_equal)


@pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
def test_a_packed_slot_goes_back_as_far_as_its_ring_reaches_and_a_short_one_has_none():
    model, ring = packed(SOME), 41 + RING_SPARE_TOKENS
    cache, wanted = model.new_cache(1, LENGTH), whole(model, TEXTS[0])
    for end, earliest in ((ring, 1), (ring + 1, 42)):
        model.forward(cache, [Segment(0, 0, TEXTS[0][:end])], logit_rows=[])
        found = model.forward(cache, [Segment(0, earliest, [TEXTS[0][earliest]])]).logits
        assert np.array_equal(found[0], wanted[earliest])
    with pytest.raises(ValueError, match="not for 41"):
        model.forward(cache, [Segment(0, 41, [1])])
    short = packed(SOME, max_positions=ring).description
    assert (short.rollback, short.saves_states, short.slot_bytes) == (None, False, 0)


@pytest.mark.expensive
@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize(("slots", "steps"), [(2, 12), *(pytest.param(n, 12, marks=pytest.mark.slow) for n in (9, 12))])
def test_llama_cpp_needs_no_more_cells_than_it_has(tmp_path, monkeypatch, slots, steps):
    """This window leaves no spare cell from rounding."""
    monkeypatch.setattr(tiny_gguf, "WINDOW", 256)
    options = ModelEngineOptions(threads=1, n_gpu_layers=0, cache_type_k="f32", cache_type_v="f32", flash_attn="off")
    engine = register.choose(open_target(tiny_gguf.write_gguf(tmp_path / "model.gguf", "olmo2")), options)
    wanted = [whole(engine.load(256), text) for text in TEXTS]
    check_any_calls(engine.load(), wanted, slots, steps, lambda *both: np.testing.assert_allclose(*both, atol=1e-3))
