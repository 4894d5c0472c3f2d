"""A drafter that reads only the last positions: what the plugin downloads and keeps of a prompt."""

import json
import random
import subprocess
import sys
from copy import replace
from types import SimpleNamespace

import pytest
import torch

from dspark_proto import MessageType
from dspark_spark.drafting.connect import GIB
from dspark_vllm import download
from dspark_vllm.tap_plan import declare_tail, plan_taps, replayed_window
from dspark_workers.slots import DraftSlots
from tests.lab.fake_cuda import FakeCuda
from tests.plugin.runner import FILLERS, Runner

pytestmark = pytest.mark.system

TAIL, ROW_BYTES = 24, 256
TEXT = random.Random(0).choices(range(100), k=150)
V41 = SimpleNamespace(sliding_window=128, draft_window=None, max_depth=7, tap_width=15_360)


def with_tail(parts, tail):
    spec = parts.drafter.config
    windowed = replace(spec, network=replace(spec.network, windows=(tail, tail)))
    return replace(parts, drafter=replace(parts.drafter, config=windowed))


@pytest.fixture
def tailed(parts):
    return with_tail(parts, TAIL)


def decode(runner, prompt_tokens, tokens):
    """Prefill a prompt, and accept all drafts. Return each step's context length, and the steps that got fillers."""
    runner.add("a", 0, random.Random(1).choices(range(100), k=prompt_tokens))
    lengths, fillers = [], []
    runner.step(a=prompt_tokens)
    while runner.computed["a"] < prompt_tokens + tokens:
        lease = runner.link._slots.leases[0]
        if runner.drafts["a"] == FILLERS:
            fillers.append(len(lengths))
        lengths.append(lease.context_end - lease.start)
        runner.step(a=len(FILLERS))
    return lengths, fillers


@pytest.mark.expensive
def test_a_window_as_long_as_worker_context_stays_whole_and_is_sent_once(parts):
    """These are the sizes of Red Hat's drafter for Qwen3.6, and the plugin's default."""
    runner = Runner(with_tail(parts, 2048), stored=4096, worker_context=2048)
    lengths, fillers = decode(runner, prompt_tokens=2500, tokens=3000)
    assert min(lengths) >= 2048
    assert fillers == [0, 1, 2]  # while the prompt's taps travel
    assert MessageType.RESET not in runner.wire.sent[runner.wire.sent.index(MessageType.CONTEXT) :]
    runner.check()


def test_a_draft_context_window_above_worker_context_is_not_cut(parts):
    reaching = replace(parts, drafter=replace(parts.drafter, config=replace(parts.drafter.config, draft_window=256)))
    runner = Runner(reaching, worker_context=64)
    lengths, fillers = decode(runner, prompt_tokens=150, tokens=80)
    assert (lengths, fillers) == (list(range(150, 230, 5)), [])


def test_an_old_worker_gets_no_more_than_worker_context(parts):
    runner = Runner(with_tail(parts, 64), worker_context=64, bare_tokens=False)
    lengths, fillers = decode(runner, prompt_tokens=150, tokens=80)
    assert (max(lengths) < 64, fillers) == (True, [])
    assert MessageType.RESET in runner.wire.sent[runner.wire.sent.index(MessageType.CONTEXT) :]


def test_a_worker_gets_the_tail_of_each_prompt_and_no_row_before_it(tailed, device, monkeypatch):
    """vLLM's V4.1 has zeros before it. The tail of b lies in two chunks, and d begins behind a hit."""
    runner, tapped, extend = Runner(tailed, device=device, draft_window=TAIL, cached=0), [], DraftSlots.extend

    def counted(self, slot, first, taps):
        tapped.append(len(taps) if taps.size else 0)
        extend(self, slot, first, taps)

    monkeypatch.setattr(DraftSlots, "extend", counted)
    for slot, (name, length) in enumerate({"a": 10, "b": 150, "c": 70}.items()):
        runner.add(name, slot, TEXT[:length])
    runner.add("d", 3, TEXT[:141], computed=96)
    runner.step(b=60)
    runner.step(a=10, b=75, c=20)
    assert FILLERS not in runner.step(a=2, c=50, b=15, d=45)
    assert [lease.start for _, lease in sorted(runner.link._slots.leases.items())] == [0, 126, 46, 117]
    assert sum(tapped) == 10 + 3 + 3 * TAIL
    assert FILLERS not in runner.step(a=0, c=4, b=1, d=2)
    assert runner.count("tap_positions_total", "missed") == 0
    runner.check()
    assert runner.count("tap_memory_bytes") == 0


def test_the_rows_before_the_tail_stay_on_the_device(tailed):
    with FakeCuda() as gpu:
        brought = []
        for draft_window in (None, TAIL):
            runner = Runner(tailed, device="cuda", dtype=torch.bfloat16, draft_window=draft_window)
            runner.add("a", 0, TEXT)
            gpu.reset()
            runner.step(a=100)
            runner.step(a=50)
            brought.append(gpu.counts.bytes_down)
    assert brought[0] - brought[1] == (len(TEXT) - TAIL) * ROW_BYTES


def test_a_hit_finds_its_tail_within_the_reach(tailed):
    runner = Runner(tailed, draft_window=TAIL + 64)
    runner.add("a", 0, TEXT)
    runner.step(a=150)
    runner.add("b", 1, TEXT[:100], computed=96)
    assert runner.step(b=4) != [FILLERS]
    assert [runner.count("tap_positions_total", result) for result in ("restored", "missed")] == [32, 0]
    runner.check()


@pytest.mark.parametrize(("unified_memory", "expected"), [(False, [0, 1]), (True, [0, 0])])
def test_pinned_memory_grows_only_on_a_discrete_gpu_when_many_prompts_end(
    tailed, monkeypatch, unified_memory, expected
):
    monkeypatch.setattr(download, "MAX_INITIAL_PINNED_BYTES", 16_384)
    with FakeCuda() as gpu:
        runner = Runner(tailed, device="cuda", draft_window=TAIL, unified_memory=unified_memory)
        runner.ranks[0].dummy_run([torch.zeros(200, 64, device="cuda")] * 2)
        pinned = []
        for names in ("a", "bcd"):
            for name in names:
                runner.add(name, "abcd".index(name), TEXT[:50])
            gpu.reset()
            assert FILLERS not in runner.step(**dict.fromkeys(names, 50))
            pinned.append(gpu.counts.pinned_allocations)
        runner.check()
    assert pinned == expected


@pytest.mark.parametrize(
    ("tail", "replayed", "given", "draft_window", "mib", "caches"),
    [
        (128, 128, None, 128, 86, False),
        (128, 128, 1, 128, 1024, False),
        (128, 0, None, 1152, 598, True),
        (256, 128, None, 1280, 658, True),
        (None, 128, None, None, 4096, True),
    ],
)
def test_only_a_hit_that_brings_too_few_taps_needs_a_cache(tail, replayed, given, draft_window, mib, caches):
    plan = plan_taps(SimpleNamespace(**vars(V41) | {"sliding_window": tail}), 16, replayed, given)
    assert (plan.draft_window, round(plan.gib * GIB / 2**20), plan.caches) == (draft_window, mib, caches)


@pytest.mark.parametrize(
    ("family", "on", "window"), [("deepseek_v41", True, 128), ("deepseek_v41", False, 0), ("deepseek_v4", True, 0)]
)
def test_only_v41_computes_the_end_of_a_hit_again(family, on, window):
    model = SimpleNamespace(hf_config=SimpleNamespace(model_type=family, sliding_window=128))
    assert (
        replayed_window(SimpleNamespace(model_config=model, cache_config=SimpleNamespace(swa_bounded_replay=on)))
        == window
    )


@pytest.mark.parametrize(("tail", "width", "declared"), [(None, 64, None), (512, 64, 512), (None, 0, 128)])
def test_vllm_learns_of_a_drafter_that_would_read_zeros(tail, width, declared):
    config = SimpleNamespace(model_type="deepseek_v41", sliding_window=128)
    declare_tail(config, SimpleNamespace(sliding_window=tail, tap_width=width))
    assert config.sliding_window == declared


def measure_memory(requests, tokens):
    command = [sys.executable, "-m", "tests.plugin.tail_memory", str(requests), str(tokens)]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.expensive
def test_a_prompt_beyond_the_window_gets_drafts_and_downloads_only_its_tail():
    found = measure_memory(requests=1, tokens=1000)
    all_taps_mib = 1000 * 2 * V41.tap_width / 2**20
    assert 0 < found["downloaded_mib"] < all_taps_mib / 4


@pytest.mark.slow
def test_four_requests_of_300_000_tokens_take_under_64_mib():
    found = measure_memory(requests=4, tokens=300_000)
    assert 30 < found["pinned_mib"] + found["taps_mib"] < found["host_mib"] < 64
