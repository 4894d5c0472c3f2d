"""llama.cpp behind `Target`: whatever is done to a slot, its logits are those of its text in a fresh cache."""

import random
from copy import replace

import numpy as np
import pytest

from dspark.drafters.small_model.contexts import ModelContexts
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import library, target
from dspark.models.engines.llama_cpp.library.binding import load_api
from dspark.models.segments import FINAL_NORM, Segment
from dspark.targets.source import open_target
from dspark_spark.engine.pacing.pass_times import make_forward_timer
from tests.dspark.models.engines.llama_cpp.checked import EXACT, Checked, floats, load, make_random_calls, tokens
from tests.support.llama_cpp_models import write_qwen
from tests.support.state_models import count_rows
from tests.support.tiny_gguf import ARCHITECTURES, HIDDEN, KV_HEADS, LAYERS, VOCAB, WINDOW, write_gguf

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return {name: write_gguf(tmp_path_factory.mktemp(name) / "model.gguf", name) for name in ARCHITECTURES}


def test_descriptions(files):
    gemma, lfm, mamba = (load(files[name]).description for name in ARCHITECTURES)
    layer_bytes = 2 * KV_HEADS * HIDDEN // 2 * 4
    assert [one.position_bytes for one in (gemma, lfm, mamba)] == [2 * layer_bytes, 2 * layer_bytes, 0]
    assert [tuple(one.tap_layers) for one in (gemma, lfm, mamba)] == [(), (-1, 0, 1, 2), ()]
    assert [(one.rollback, one.replays, one.saves_states) for one in (gemma, lfm, mamba)] == [
        (32, False, True),
        (16, False, True),
        (24, True, True),
    ]
    assert (gemma.window, gemma.slot_bytes) == (WINDOW, (WINDOW + 32) * 2 * layer_bytes)
    assert (gemma.cuts_anywhere, gemma.max_context, gemma.eos_ids) == (True, 4096, (VOCAB - 3,))
    short = load(files["gemma2"], WINDOW + 32).description
    assert (short.position_bytes, short.rollback, short.saves_states) == (LAYERS * layer_bytes, None, False)
    state = 4 * LAYERS * 2 * HIDDEN * (3 + 16)
    assert state <= mamba.slot_bytes < 1.05 * state
    assert load(files["lfm2"], role="draft model").description.replays


@pytest.mark.expensive_except("1-lfm2-None")
@pytest.mark.parametrize(("name", "role"), [*((name, None) for name in ARCHITECTURES), ("lfm2", "draft model")])
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (2, 3, 4))])
def test_any_calls_that_the_description_allows(files, name, role, seed):
    make_random_calls(load(files[name], role=role), random.Random(seed))


@pytest.mark.parametrize("others", [5, 1])
def test_a_slot_that_sits_out_keeps_its_own_snapshots(files, others):
    checked, dice = Checked(load(files["lfm2"]), 3), random.Random(9)
    checked.forward(*(Segment(slot, 0, tokens(dice, 30), 30) for slot in range(3)))
    checked.forward(*(Segment(slot, 30, tokens(dice, 5)) for slot in range(3)))
    checked.forward(*(Segment(slot, 35, tokens(dice, others)) for slot in (0, 2)))
    before = checked.computed
    checked.forward(Segment(1, 32, tokens(dice, 2)))
    assert checked.computed - before == (3 if others == 1 else 2)


def test_requests_without_drafts_share_a_pass(files):
    checked, dice = Checked(load(files["lfm2"]), 3), random.Random(10)
    checked.forward(*(Segment(slot, 0, tokens(dice, count)) for slot, count in enumerate((1, 4, 1))))
    assert checked.passes == 2


@pytest.mark.expensive_except("lfm2-1")
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("name", ["lfm2", pytest.param("qwen", marks=pytest.mark.slow)])
def test_rounds_of_any_slots_are_taken_back_without_a_long_replay(files, tmp_path, name, seed):
    model, dice = load(files.get(name) or write_qwen(tmp_path)), random.Random(seed)
    checked, firm = Checked(model, 5), [60] * 5
    checked.forward(*(Segment(slot, 0, tokens(dice, 60), 60) for slot in range(5)))
    for _ in range(16):
        segments, before = [], checked.computed
        for slot in dice.sample(range(5), dice.randint(1, 4)):
            start = dice.randint(firm[slot], len(checked.texts[slot]))
            with pytest.raises(ValueError, match="recurrent state"):  # nor does it replay the text to get further back
                model.save_state(checked.cache, slot, firm[slot] - 1)
            if dice.random() < 0.4:  # at a mark, or as when a request has ended
                model.save_state(checked.cache, slot, dice.randint(firm[slot], len(checked.texts[slot])))
            segments.append(Segment(slot, start, tokens(dice, dice.choice([1, 1, 3, 5, 5])), start + 1))
            firm[slot] = start + 1
        checked.forward(*segments)
        assert checked.computed - before <= sum(len(segment.tokens) + 2 * 4 for segment in segments)


def test_other_texts_do_not_overwrite_what_has_left_a_window(files):
    checked, dice = Checked(load(files["gemma2"], WINDOW + 32), 2), random.Random(2)
    checked.forward(Segment(1, 0, tokens(dice, 3)), Segment(0, 0, tokens(dice, 10 * WINDOW)))
    checked.forward(Segment(1, 0, tokens(dice, 10 * WINDOW)))
    checked.forward(Segment(0, 2 * WINDOW, tokens(dice, 2)))


@pytest.mark.parametrize(("name", "replayed", "passes"), [("gemma2", 0, 5), ("lfm2", 0, 5), ("mamba", 2 + 3 + 1, 7)])
def test_a_rejection_replays_no_more_than_the_accepted_rows(files, name, replayed, passes):
    checked, dice = Checked(load(files[name]), 1), random.Random(3)
    checked.forward(Segment(0, 0, tokens(dice, 50), 50))
    for start, count in ((50, 5), (52, 5), (55, 5), (56, 1)):
        checked.forward(Segment(0, start, tokens(dice, count)))
    assert (checked.computed, checked.passes) == (66 + replayed, passes)


@pytest.mark.parametrize("name", ["lfm2", "mamba"])
def test_a_draft_model_takes_back_its_passes_without_a_further_one(files, name):
    checked, dice = Checked(load(files[name], role="draft model"), 1), random.Random(4)
    checked.forward(Segment(0, 0, tokens(dice, 50), 50))
    for start in (50, 51, 52):
        checked.forward(Segment(0, start, tokens(dice, 1), 50))
    checked.forward(Segment(0, 52, tokens(dice, 1), 53))
    assert (checked.computed, checked.passes) == (54 + 2, 5)


@pytest.mark.parametrize("name", ["lfm2", "mamba"])
def test_a_draft_model_that_is_always_wrong_replays_only_its_last_round(files, name, monkeypatch):
    model, dice = load(files[name], role="draft model"), random.Random(4)
    contexts = ModelContexts(model, 1, 160, rollback=model.description.rollback)
    contexts.open(0, None)
    text, rows = contexts.text(0), count_rows(monkeypatch, library.LlamaContext, "run")
    text += tokens(dice, 50)
    for _ in range(20):
        rows.clear()
        chain = tokens(dice, 3)
        for end in (1, 2, 3):
            contexts.logits([(0, chain[:end])])
        text.append(chain[0])
    assert sum(rows) <= 3 + 2


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_a_prefix_is_not_computed_again_and_takes_what_is_stated(files, name):
    model, dice = load(files[name]), random.Random(5)
    checked, own = Checked(model, 3), model.description
    cache, texts = checked.cache, checked.texts
    checked.forward(Segment(0, 0, tokens(dice, 100), 96))
    state = model.save_state(cache, 0, 96) if own.saves_states else None
    saved = model.save_kv(cache, 0, 100)
    model.copy_kv(cache, 0, 1, 96)
    model.restore_kv(cache, saved, 2, 96)
    texts[1] = texts[2] = texts[0]
    if own.saves_states:
        assert 0.75 * own.saved_state_bytes <= state[1].nbytes <= own.saved_state_bytes
        for slot in range(3):
            model.restore_state(cache, state, slot)
    checked.forward(*(Segment(slot, 96, tokens(dice, 1)) for slot in range(3)))
    assert checked.computed == 103
    size = sum(piece.nbytes for piece in saved)
    assert 100 * own.position_bytes <= size <= model.saved_bytes(cache, 100)


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_a_batch_beyond_the_librarys_limits_takes_several_passes(files, name, monkeypatch):
    model, dice = load(files[name]), random.Random(6)
    with monkeypatch.context() as patch:
        patch.setattr(target, "MAX_BATCH_TOKENS", 40)
        patch.setattr(model.model, "setup", replace(model.model.setup, micro_batch_tokens=40))
        patch.setattr(target, "MAX_BATCH_OUTPUTS", 16)
        checked = Checked(model, 3)
    checked._fresh = model.new_cache(1, 160)
    checked.forward(Segment(0, 0, tokens(dice, 100), 100), Segment(1, 0, tokens(dice, 9)), rows=[108, 3, 99, 100])
    checked.forward(Segment(2, 0, tokens(dice, 50), 50), Segment(1, 4, tokens(dice, 12)))
    assert checked.passes > 6


@pytest.mark.parametrize("name", ["gemma2", "lfm2"])
def test_a_full_cache_is_named_and_the_next_pass_is_right(files, name):
    checked, dice = Checked(load(files[name], WINDOW), 2, 128), random.Random(7)
    checked.forward(Segment(0, 0, tokens(dice, 100), 100))
    state = checked.model.save_state(checked.cache, 0, 100) if name == "lfm2" else None
    checked.cache.context.run([library.TokenSpan(2, 0, tokens(dice, 150))])
    with pytest.raises(MemoryError, match="cache is full"):
        checked.forward(Segment(0, 100, tokens(dice, 3)), Segment(1, 0, tokens(dice, 100), 100))
    if state:
        checked.model.restore_state(checked.cache, state, 0)
    checked.forward(Segment(0, 100, tokens(dice, 3)))


def test_what_would_abort_the_library_is_refused(files):
    model = load(files["gemma2"], 16)
    cache, good = model.new_cache(2, 16), Segment(0, 0, [1, 2])
    for segments, more, said in (
        ([Segment(0, 0, [1] * 17)], {}, "16 positions have no 17"),
        ([Segment(2, 0, [1])], {}, "in slot 2"),
        ([Segment(0, 1, [1])], {}, "holds 0 positions"),
        ([Segment(0, 0, [VOCAB])], {}, "none of the model's"),
        ([good, good], {}, "one segment"),
        ([good], {"tap_layers": [1]}, "no taps of layers"),
        ([good], {"logit_rows": [2]}, "there are 2"),
    ):
        with pytest.raises(ValueError, match=said):
            model.forward(cache, segments, **more)
    with pytest.raises(ModelConfigError, match=r"--slots 128: llama\.cpp has at most 127"):
        model.new_cache(128, 16)
    with pytest.raises(ModelConfigError, match=r"cannot make a KV cache .* smaller --max-context"):
        model.new_cache(100, 1 << 30)


def test_a_qwen_gives_the_logits_and_the_final_norm_of_the_packed_engine(tmp_path):
    file, text, found = write_qwen(tmp_path), tokens(random.Random(8), 40), []
    for options in (EXACT, ModelEngineOptions("packed", dtype="fp32", threads=1)):
        model = register.choose(open_target(file), options).load(64)
        cache, taps = model.new_cache(1, 64), {"tap_layers": (-1, 1, FINAL_NORM)}
        model.forward(cache, [Segment(0, 0, text, 40)], logit_rows=[])
        model.forward(cache, [Segment(0, 40, [1, 2, 3, 4])], logit_rows=[])
        result = model.forward(cache, [Segment(0, 42, [5, 6, 7])], logit_rows=[2], **taps)
        found.append((result.logits.copy(), floats(result.taps)))
    for its, ours in zip(*found, strict=True):
        np.testing.assert_allclose(its, ours, atol=1e-3, rtol=0.01)


def test_the_planner_times_a_replay_with_its_round(files):
    for name, wanted in (("mamba", [1, 6, 3]), ("lfm2", [1, 6])):
        model, rows = load(files[name]), []
        model.forward = lambda _, segments, logit_rows, rows=rows: rows.append(len(segments[0].tokens))
        seconds = make_forward_timer(model, [1, 2, 3])
        assert min(seconds(1), seconds(6)) > 0
        assert rows == wanted


def test_logits_are_not_copied(files):
    model = load(files["gemma2"])
    cache = model.new_cache(1, 16)
    logits = model.forward(cache, [Segment(0, 0, [1, 2, 3])], logit_rows=[0, 2]).logits
    assert np.shares_memory(logits, cache.context.logits(2))


@pytest.mark.parametrize("name", ["gemma2", "lfm2"])
def test_slots_share_a_pool_that_refuses_more_and_changes_nothing(files, name):
    checked, dice = Checked(load(files[name]), 3, 500, pool=257), random.Random(11)
    model, cache = checked.model, checked.cache
    assert cache.context.cells == 512
    checked.forward(Segment(0, 0, tokens(dice, 400), 398))
    with pytest.raises(MemoryError, match="cache is full"):
        checked.forward(Segment(0, 398, tokens(dice, 3)), Segment(1, 0, tokens(dice, 120)))
    checked.forward(Segment(0, 400, tokens(dice, 3)))
    model.free_slot(cache, 0, 256)  # a recurrent state goes with the first piece
    model.free_slot(cache, 0, 100)
    checked.forward(Segment(1, 0, tokens(dice, 412), 412))
    model.free_slot(cache, 0)
    model.free_slot(cache, 1)
    checked.forward(Segment(2, 0, tokens(dice, 500), 500))


def test_a_shared_prefix_counts_once_in_the_pool(files):
    checked, dice = Checked(load(files["lfm2"]), 2, 500, pool=257), random.Random(13)
    model, cache = checked.model, checked.cache
    checked.forward(Segment(0, 0, tokens(dice, 400), 400))
    model.copy_kv(cache, 0, 1, 400)
    model.restore_state(cache, model.save_state(cache, 0, 400), 1)
    checked.texts[1] = checked.texts[0]
    checked.forward(*(Segment(slot, 400, tokens(dice, 56), 456) for slot in range(2)))
    with pytest.raises(MemoryError, match="holds 512 positions, not 513"):
        checked.forward(Segment(1, 456, tokens(dice, 1)))


@pytest.mark.expensive
@pytest.mark.parametrize(("name", "micro_batch_tokens"), [("lfm2", 2304), ("gemma2", 64), ("gemma2", 1024)])
def test_the_micro_batch_reaches_the_library(files, name, micro_batch_tokens):
    model = load(files[name])
    model.model.setup = replace(model.model.setup, micro_batch_tokens=micro_batch_tokens)
    checked, dice = Checked(model, 4, 1024), random.Random(14)
    assert load_api().llama_n_ubatch(checked.cache.context._handle) == micro_batch_tokens
    checked.forward(*(Segment(slot, 0, tokens(dice, 150)) for slot in range(4)))
    checked.forward(*(Segment(slot, 140, tokens(dice, 70)) for slot in range(4)))


def test_a_cache_of_8_bits_takes_what_is_stated_and_may_lie_on_a_gpu(files):
    options = ModelEngineOptions(threads=1, n_gpu_layers=0, kv_cache_dtype="int8")
    assert register.candidates(replace(options, device="cuda", dtype="bf16")) == ["llama.cpp"]
    text, found = tokens(random.Random(12), 40), []
    for model in (register.choose(open_target(files["lfm2"]), options).load(), load(files["lfm2"])):
        found.append(model.forward(model.new_cache(1, 64), [Segment(0, 0, text)]).logits.copy())
        found.append(model.description.position_bytes)
    assert found[1] == found[3] // 4 * 34 // 32
    assert 0 < np.abs(found[0] - found[2]).max() < 0.2
