"""What the plugin costs vLLM: under load, at a prompt's end, and on the stand-in for CUDA."""

import math
import re
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch

from dspark_proto import MessageType
from dspark_spark.drafting.leases import WorkerStatus
from dspark_vllm import batch_drafter, load, proposer
from dspark_vllm.options import parse
from tests.lab.fake_cuda import Counts, FakeCuda
from tests.plugin.runner import DEPTH, FILLERS, PROMPT, Runner

pytestmark = pytest.mark.system

WORKERS = ["tcp://127.0.0.1:7777", "tcp://127.0.0.1:7778"]


@pytest.fixture
def gpu():
    with FakeCuda() as gpu:
        yield gpu


def counted(gpu, runner):
    """Record the counts and the peak device memory of each further step of rank 0."""
    steps = []

    @contextmanager
    def cost():
        gpu.reset()
        before = gpu.memory
        yield
        taken = gpu.peak - before
        steps.append((gpu.reset(), taken))

    runner.cost = cost
    return steps


def started(runner, names, depth=None, **params):
    for slot, name in enumerate(names):
        runner.add(name, slot, PROMPT[slot : slot + 10], **params)
    runner.step(depth, **dict.fromkeys(names, 10))
    return runner


@pytest.mark.parametrize(
    ("options", "batches", "largest"),
    [
        ({"workers": WORKERS[:1]}, 1, 16),
        ({"workers": WORKERS}, 1, 32),
        ({"workers_file": "unread"}, 1, 16),
        ({"workers": WORKERS, "worker_slots": 64}, 4, 16),
        ({"workers": WORKERS, "worker_slots": 1}, 2, 1),
    ],
)
def test_vllm_is_told_to_verify_no_drafts_in_batches_that_the_workers_have_no_room_for(options, batches, largest):
    plan = load.make_schedule(parse(options).slots, batches, 5)
    assert plan == [(1, largest, 5), (largest + 1, largest + 1, 0)]
    assert load.find_max_drafted_batch(plan) == largest


@pytest.mark.parametrize(
    ("plan", "largest"),
    [
        (None, math.inf),
        ([(1, 4, 0), (5, 9, 2)], math.inf),
        ([(33, 64, 0), (1, 8, 5), (17, 32, 0)], 16),
        ([(1, 9, 0)], 0),
    ],
)
def test_a_users_own_schedule_says_when_the_plugin_may_rest(plan, largest):
    assert load.find_max_drafted_batch(plan) == largest


@pytest.mark.parametrize(
    ("largest", "most", "slots", "said"),
    [
        (8, 256, 8, ""),
        (8, 4, 4, ""),
        (8, 8, 32, ""),
        (8, 256, 4, 'fillers, .* "worker_slots": 4'),
        (math.inf, 256, 8, "up to 256 .* fillers"),
        (8, 256, 32, 'more than 8 .* "worker_slots": 32'),
    ],
)
def test_slots_that_differ_from_the_schedule_are_named_once(caplog, largest, most, slots, said):
    check = load.SlotCapacityCheck(largest, most, 1)
    for state in ("connecting", "up", "up", "connecting", "up"):
        check.check([WorkerStatus("one", state, 0, None, slots=slots)])
    assert len(caplog.messages) == bool(said)
    assert re.search(said, caplog.text)


def test_under_load_a_step_costs_nothing_and_drafts_come_back_after_it(parts, gpu):
    runner = started(Runner(parts, device="cuda", max_drafted_batch=1), "a")
    runner.step(a=2)
    for slot, name in enumerate("bcd", 1):
        runner.add(name, slot, PROMPT[slot:])
    steps = counted(gpu, runner)
    runner.step(depth=0, a=1, b=39, c=38, d=37)
    sent = len(runner.wire.sent)
    runner.step(depth=0, a=0, b=0, c=0, d=0)
    runner.finish("c", "d")
    runner.step(depth=0, a=0, b=0)
    assert [counts for counts, _ in steps] == [Counts(launches=1)] * 3
    assert (len(runner.wire.sent), runner.wire.worker.free_slots) == (sent, 4)
    assert runner.count("target_only_steps_total", "load") == 10
    runner.finish("a")
    assert FILLERS not in runner.step(b=0) + runner.step(b=1)
    runner.check()


def test_a_batch_that_is_a_little_too_large_keeps_its_contexts_and_waits_for_no_step_of_its_own(parts, gpu):
    runner, steady = started(Runner(parts, device="cuda", max_drafted_batch=1), "ab", 0), started(Runner(parts), "ab")
    steps = counted(gpu, runner)
    for _ in range(3):
        runner.step(depth=0, a=0, b=0)
        steady.step(a=0, b=0)
        assert runner.link._slots.leases[0].context_end == runner.computed["a"] - 1  # one step behind
    assert MessageType.STEP not in runner.wire.sent
    assert {(counts.blocking, counts.uploads) for counts, _ in steps} == {(1, 0)}
    assert runner.step(a=0) == steady.step(a=0) != [FILLERS]
    assert runner.count("target_only_steps_total", "load") == 8
    runner.check()


def test_without_a_worker_no_step_waits_for_the_device(parts, gpu):
    runner = Runner(parts, device="cuda")
    runner.wire.connected = False
    runner.now += 1_500_000_000  # a PING is due
    runner.link.pump()
    steps = counted(gpu, runner)
    started(runner, "a")
    assert (steps[0][0].blocking, runner.drafts["a"]) == (0, FILLERS)
    runner.finish("a")
    assert runner.count("target_only_steps_total", "worker_down") == 1


@pytest.mark.parametrize(("rows", "launches"), [(False, 3), (True, 13)])
def test_a_step_with_drafts_waits_once_whatever_the_batch(parts, gpu, rows, launches):
    """Two of the launches round the test's fp32 taps."""
    for names in ("a", "abcd"):
        runner = started(Runner(parts, rows, "cuda"), names, temperature=1.0)
        steps = counted(gpu, runner)
        assert FILLERS not in runner.step(**dict.fromkeys(names, 1))
        ((counts, _),) = steps
        assert (counts.launches, counts.blocking, counts.uploads, counts.downloads) == (launches, 1, 1, 7)
        assert counts.pinned_allocations == 0


@pytest.mark.parametrize(("dtype", "needed"), [(torch.bfloat16, 0), (torch.float16, 2 * 43 * 128)])
def test_the_dummy_run_takes_all_the_memory_that_a_prompt_will(parts, gpu, dtype, needed):
    runner = Runner(parts, device="cuda", dtype=dtype)
    taps = [torch.zeros(43, 64, dtype=dtype, device="cuda") for _ in range(2)]
    steps = counted(gpu, runner)
    with runner.cost():
        runner.ranks[0].dummy_run(taps)
    runner.add("a", 0)
    runner.step(a=40)
    (_, rehearsed), (counts, taken) = steps
    assert rehearsed == needed
    assert taken <= max(rehearsed, 8 * DEPTH)  # the drafts
    assert counts.pinned_allocations == 0


def test_no_round_waits_for_more_than_a_few_rows_of_a_prompt(parts, monkeypatch):
    monkeypatch.setattr(batch_drafter, "TAPS_BEFORE_ROUND", 10)
    monkeypatch.setattr(batch_drafter, "TAPS_AFTER_ROUND", 20)
    runner, ahead = started(Runner(parts), "a"), []
    counters, ask = runner.wire.worker.counters, runner.link.step
    monkeypatch.setattr(runner.link, "step", lambda asked: ahead.append(counters.context_rows) or ask(asked))
    runner.add("b", 1, PROMPT * 2)
    drafted = []
    for number in (80, 0, 0):
        before = counters.context_rows
        other, own = runner.step(a=0, b=number)
        assert (other != FILLERS, ahead[-1] - before <= 10) == (True, True)
        drafted.append(own != FILLERS)
    assert drafted == [False, False, False]
    assert FILLERS not in runner.step(a=0, b=0)
    assert runner.count("target_only_steps_total") == runner.count("target_only_steps_total", "seeding") == 3
    runner.check()


def test_a_chunk_inside_a_prompt_goes_out_whole(parts, monkeypatch):
    monkeypatch.setattr(batch_drafter, "TAPS_AFTER_ROUND", 20)
    runner = Runner(parts)
    runner.add("a", 0, PROMPT * 2)
    runner.step(depth=0, a=70)
    assert runner.wire.worker.counters.context_rows == 70


def stored_positions(runner, slot):
    lease = runner.link._slots.leases.get(slot)
    return lease.context_end if lease else 0


@pytest.mark.parametrize("rows", [False, True])
def test_a_chunk_inside_a_prompt_does_not_wait_for_its_own_download(parts, gpu, rows):
    runner, steady = Runner(parts, rows, "cuda"), Runner(parts, rows)
    steps = counted(gpu, runner)
    for one in (runner, steady):
        one.add("a", 0, PROMPT * 2)
    for chunk in range(2):
        assert runner.step(a=30) == steady.step(a=30) == [FILLERS]
        assert stored_positions(runner, 0) == 30 * chunk
    assert [counts.blocking for counts, _ in steps] == [0, 1]  # the second step waits for the first
    assert runner.step(a=20) == steady.step(a=20) != [FILLERS]
    runner.check()


def test_a_round_does_not_wait_for_the_taps_of_a_chunk_beside_it(parts, gpu):
    runner, steady = started(Runner(parts, device="cuda"), "a"), started(Runner(parts), "a")
    for one in (runner, steady):
        one.add("b", 1, PROMPT * 2)
    for chunk in range(2):
        drafts = runner.step(a=2, b=30)
        assert drafts == steady.step(a=2, b=30)
        assert (drafts[0] != FILLERS, stored_positions(runner, 1)) == (True, 30 * chunk)
    assert runner.step(a=1, b=20) == steady.step(a=1, b=20)
    runner.check()


def test_a_prompt_that_ends_finds_the_prefix_that_a_chunk_of_the_same_step_computes(parts, gpu):
    runner = Runner(parts, device="cuda")
    runner.add("a", 0, PROMPT * 2)
    runner.add("b", 1, PROMPT, computed=32)
    assert runner.step(a=40, b=8)[1] != FILLERS
    assert [runner.count("tap_positions_total", result) for result in ("restored", "missed")] == [32, 0]
    runner.check()


@pytest.mark.parametrize("beside", [{}, {"a": 1}])
def test_only_its_own_end_makes_a_deferred_chunk_delay_the_next_step(parts, gpu, beside):
    runner = started(Runner(parts, device="cuda"), "a")
    runner.add("b", 1, PROMPT * 2)
    runner.step(**beside, b=32)
    runner.add("c", 2)
    runner.finish("a")
    assert stored_positions(runner, 1) == 0
    runner.finish("b", "c")
    assert runner.client.taps.count_cached_tokens(PROMPT, salt=(None, None)) == 32
    runner.check()


def test_vllms_time_between_two_rounds_is_exported_and_its_idle_time_is_not(parts, gpu, monkeypatch):
    clock = SimpleNamespace(seconds=0.0)
    monkeypatch.setattr(proposer, "time", SimpleNamespace(perf_counter=lambda: clock.seconds))
    runner = started(Runner(parts, device="cuda"), "a")
    for seconds in (0.002, 0.004):
        clock.seconds += seconds
        runner.step(a=1)
    runner.finish("a")
    runner.add("b", 0)
    for _ in range(2):  # after an idle minute, and after a chunk for which the host did not wait
        clock.seconds += 60
        runner.step(b=20)
    assert runner.count("round_stage_seconds_count", "vllm_host") == 2
    assert runner.count("round_stage_seconds_sum", "vllm_host") == pytest.approx(0.006)


@pytest.mark.parametrize("beside", [{}, {"a": 1}])
@pytest.mark.parametrize("is_slot_reused", [False, True])
def test_a_request_that_is_preempted_after_a_deferred_chunk_finds_its_taps_again(parts, gpu, beside, is_slot_reused):
    runner = started(Runner(parts, device="cuda"), "a")
    runner.add("b", 1, PROMPT * 2)
    runner.step(**beside, b=32)
    del runner.running["b"]
    if is_slot_reused:
        runner.add("c", 1, PROMPT[::-1])
        runner.step(c=len(PROMPT))
    runner.step(a=1)
    runner.add("b", 2, PROMPT * 2, computed=32)
    runner.step(b=48)
    assert [runner.count("tap_positions_total", result) for result in ("restored", "missed")] == [32, 0]
    runner.check()
