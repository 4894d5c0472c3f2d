"""Recurrent layers on torch, on a CPU and on a GPU: rejected drafts and failed passes leave no trace."""

from copy import replace

import numpy as np
import pytest
import torch

from dspark.app.doctor import device_check
from dspark.models.config import MAX_REPLAY_TOKENS
from dspark.models.engines.on_torch import recurrence
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.target import TorchTarget
from dspark.models.segments import FINAL_NORM, Segment
from dspark.random_models import tiny_experts

pytestmark = pytest.mark.system

CONFIG = replace(tiny_experts.LIKE_QWEN_3_5, max_context=160)
TEXT = [(37 * n * n + 11) % 96 for n in range(150)]
WRONG = [95 - token for token in TEXT]


def target(device, config=CONFIG):
    return TorchTarget(TargetModel(config, tiny_experts.random_weights(config), device=device))


@pytest.fixture(params=["cpu", "cuda"])
def model(request):
    if request.param == "cuda":
        request.getfixturevalue("gpu")
    return target(request.param)


@pytest.fixture(scope="module")
def wanted():
    model = target("cpu")
    return model.forward(model.new_cache(1, 160), [Segment(0, 0, TEXT)]).logits


@pytest.fixture
def run(model, wanted):
    """Feeds TEXT[start:end] and some wrong drafts behind it to a slot, and checks the logits of the text."""

    def run(start, end, wrong=0, slot=0, firm=None):
        found = model.forward(run.cache, [Segment(slot, start, TEXT[start:end] + WRONG[end : end + wrong], firm)])
        np.testing.assert_allclose(found.logits[: end - start], wanted[start:end], atol=1e-4)

    run.cache = model.new_cache(3, 160)
    return run


def test_a_rejection_at_every_position(run):
    run(0, start := 2)
    for accepted in range(1, 7):
        run(start, start := start + accepted, wrong=6 - accepted)


def test_the_longest_rollback_behind_several_chunks(run):
    run(0, 126, wrong=MAX_REPLAY_TOKENS)
    with pytest.raises(ValueError, match="not for 125"):
        run(125, 127)
    run(126, 128)


def test_several_passes_are_taken_back_together_and_replayed_before_a_chunk(run):
    run(0, 5)
    for start in range(5, 8):
        run(start, start + 1, firm=5)
    run(6, 80)
    run(80, 82)


def test_segments_of_any_length_share_a_pass(model, run, wanted):
    run(0, 9, wrong=3, slot=2)
    run(0, 1, slot=0)
    spans = {2: (9, 13), 1: (0, 70), 0: (1, 2)}
    for _ in range(2):
        found = model.forward(
            run.cache, [Segment(slot, start, TEXT[start:end]) for slot, (start, end) in spans.items()]
        )
        np.testing.assert_allclose(
            found.logits, np.concatenate([wanted[slice(*span)] for span in spans.values()]), atol=1e-4
        )
        spans = {slot: (end, end + 1 + slot) for slot, (_, end) in spans.items()}


@pytest.mark.parametrize("start", [4, 10])
def test_a_start_that_is_not_allowed_changes_nothing(model, run, start):
    run(0, 9, firm=5)
    run(0, 3, slot=1)
    with pytest.raises(ValueError, match=f"slot 0 .* not for {start}"):
        model.forward(run.cache, [Segment(1, 0, WRONG[:9]), Segment(0, start, [1])])
    run(5, 7)
    run(3, 5, slot=1)


def test_a_pass_that_fails_half_way_leaves_its_slots_to_start_anew(model, run, monkeypatch):
    run(0, 9)
    run(0, 4, slot=1)
    with monkeypatch.context() as patch:
        patch.setattr(model.network, "_layers", [model.network._layers[0], lambda *_: 1 / 0])
        with pytest.raises(ZeroDivisionError):
            run(9, 12, firm=12)
    for start in 9, 12:
        with pytest.raises(ValueError, match="slot 0"):
            run(start, 13)
    run(4, 6, slot=1)
    run(0, 6)


def test_a_new_text_takes_nothing_from_a_spoiled_slot(run):
    with torch.inference_mode():
        run.cache.recurrent.states.fill_(torch.nan), run.cache.recurrent.inputs.fill_(torch.nan)
    run(0, 2)
    run(2, 4)


def test_a_saved_state_goes_on_in_any_slot(model, run):
    run(0, 40, wrong=4)
    state, rows = model.save_state(run.cache, 0, 38), model.save_kv(run.cache, 0, 38)
    assert state[1].nbytes == model.description.saved_state_bytes
    run(40, 70)
    run(0, 38, slot=1)
    model.copy_kv(run.cache, 0, 1, 38)
    model.restore_kv(run.cache, rows, 2, 38)
    with pytest.raises(ValueError, match="slot 1"):
        run(38, 41, slot=1)
    for slot in range(3):
        model.restore_state(run.cache, state, slot)
        run(38, 41, slot=slot)


def test_on_a_cpu_drafts_change_no_bit():
    """With sizes that fill no vector of any processor."""
    model = target("cpu", replace(CONFIG, delta_net=replace(CONFIG.delta_net, key_dim=12, value_dim=20)))
    cache = model.new_cache(2, 64)
    model.forward(cache, [Segment(0, 0, TEXT[:40], rollback_floor=40), Segment(1, 0, TEXT[:40])])
    alone = [model.forward(cache, [Segment(0, at, TEXT[at : at + 1])]).logits.copy() for at in range(40, 55)]
    for start, end in (40, 41), (41, 50), (50, 55):
        found = model.forward(cache, [Segment(1, start, TEXT[start:end] + WRONG[:4])]).logits[:-4]
        assert np.array_equal(found, np.concatenate(alone[start - 40 : end - 40]))


def test_a_pass_waits_once_and_the_cache_is_as_large_as_described(gpu):
    model = target("cuda")
    before, cache, own = gpu.memory, model.new_cache(3, 128), model.description
    assert gpu.memory - before == pytest.approx(3 * (128 * own.position_bytes + own.slot_bytes), abs=64)
    for segments in [Segment(0, 0, [5])], [Segment(2, 0, [1, 2, 3, 4]), Segment(0, 1, [6]), Segment(1, 0, range(90))]:
        gpu.reset()
        model.forward(cache, segments)
        assert (gpu.counts.uploads, gpu.counts.blocking) == (1, 1)


def test_the_check_of_a_gpu_holds_its_states_against_the_cpu(gpu, monkeypatch):
    assert "the CPU's logits" in device_check.check_recurrent_layers("cuda")
    honest = recurrence.chunked
    monkeypatch.setattr(recurrence, "chunked", lambda state, rows, taken=None: honest(state, rows))
    with pytest.raises(device_check.MismatchError, match=r"like Qwen3\.5"):
        device_check.check_recurrent_layers("cuda")


@pytest.mark.parametrize("config", [CONFIG, tiny_experts.LIKE_QWEN], ids=["recurrent", "plain"])
def test_the_last_tap_is_what_the_head_reads(gpu, config):
    segments = [Segment(1, 0, TEXT[:40]), Segment(0, 0, TEXT[:3])]
    for device in "cpu", "cuda":
        model = target(device, config)
        assert FINAL_NORM in model.description.tap_layers
        first = model.forward(model.new_cache(2, 40), segments, tap_layers=[0]).taps.copy()
        taps = model.forward(model.new_cache(2, 40), segments, tap_layers=[0, FINAL_NORM], logit_rows=[]).taps.copy()
        hidden = model.network.forward(model.new_cache(2, 40), segments).hidden.cpu().bfloat16()
        assert np.array_equal(taps, np.hstack([first, hidden.view(torch.int16).numpy().view(np.uint16)]))
