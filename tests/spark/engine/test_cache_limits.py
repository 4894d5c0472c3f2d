"""The caches of a running engine follow the memory of each new target's machines."""

import math

import pytest

from dspark.startup.cache_limits import NO_LIMITS, CacheLimits
from dspark_spark.engine.async_engine import EngineBridge
from dspark_spark.engine.target_tasks import swap_target
from tests.support.rig import build_rig, plain_settings

pytestmark = pytest.mark.on_packed

PROMPTS = [[5 + number] * 20 for number in range(4)]


def make_rig(parts, limits=NO_LIMITS):
    return build_rig(
        parts, settings=plain_settings(slots=4, max_context=96, max_num_batched_tokens=32, cache_limits=limits)
    )


def change_limits(rig, limits):
    rig.engine.core.cache_limits = limits
    swap_target(rig.engine.core, lambda: rig.parts.model)


@pytest.mark.parametrize("limits", [CacheLimits(kv_cache_tokens=96), CacheLimits(slots=2)])
def test_running_requests_keep_their_text_within_new_limits(parts, limits):
    rig = make_rig(parts)
    expected = [rig.answer(prompt, max_tokens=30).ids for prompt in PROMPTS]
    readers = [rig.ask(prompt, max_tokens=30) for prompt in PROMPTS]
    rig.turns(5)
    core = rig.engine.core
    assert len(core.scheduler.running) == 4
    change_limits(rig, limits)
    most_running = 0
    for _ in range(400):
        if not core.has_work:  # an idle turn would wait for requests
            break
        rig.turns(1)
        most_running = max(most_running, len(core.scheduler.running))
    assert 0 < most_running < 4
    assert [reader.ids for reader in readers] == expected


def test_the_stated_context_follows_the_limits(parts):
    rig = make_rig(parts, CacheLimits(max_context=32))
    bridge = EngineBridge(rig.engine, "tiny", {"max_context": 32})
    assert bridge.max_context == bridge.describe()["max_context"] == 32
    change_limits(rig, NO_LIMITS)
    assert bridge.max_context == bridge.describe()["max_context"] == 96


def test_a_request_that_outgrows_the_pool_ends_alone_and_says_why(parts):
    rig = make_rig(parts)
    too_long = rig.ask([7] * 60, max_tokens=30)
    growing = rig.ask([8] * 30, max_tokens=60)
    short = rig.ask([9] * 10, max_tokens=20)
    rig.turns(2)
    change_limits(rig, CacheLimits(kv_cache_tokens=48))
    rig.finish(too_long, growing, short)
    assert [reader.finish for reader in (too_long, growing, short)] == ["error", "length", "length"]
    assert "have memory for 48" in too_long.last.error
    assert too_long.last.overflow == (60, 48)
    assert len(growing.ids) > 18


def test_an_answer_that_is_cut_short_keeps_all_its_text(parts):
    rig = make_rig(parts)
    growing = rig.ask([8] * 30, max_tokens=60, stop=("never said",))
    rig.turns(2)
    change_limits(rig, CacheLimits(kv_cache_tokens=48))
    rig.finish(growing)
    assert growing.text == rig.parts.tokenizer.decode_bytes(growing.ids).decode(errors="replace")


def park_requests(rig):
    """Return the readers of two requests that a smaller KV pool has parked, one at once and one after it has grown."""
    rig.engine.core.overlong.expects_other_target = lambda: True
    rig.engine.core.overlong.max_wait_s = math.inf
    readers = [rig.ask([7] * 60, max_tokens=30), rig.ask([8] * 30, max_tokens=60)]
    rig.turns(4)
    change_limits(rig, CacheLimits(kv_cache_tokens=48))
    while rig.engine.core.has_work:
        rig.turns(1)
    assert len(rig.engine.core.scheduler.parked) == 2
    return readers


def test_overlong_requests_wait_for_an_expected_target_and_hold_up_nobody(parts):
    rig = make_rig(parts)
    expected = [rig.answer([7] * 60, max_tokens=30).ids, rig.answer([8] * 30, max_tokens=60).ids]
    readers = park_requests(rig)
    assert rig.answer([9] * 10, max_tokens=20).finish == "length"
    assert rig.engine.is_busy
    change_limits(rig, NO_LIMITS)
    rig.finish(*readers)
    assert [reader.ids for reader in readers] == expected


def test_parked_requests_end_once_no_other_target_is_expected(parts):
    rig = make_rig(parts)
    readers = park_requests(rig)
    rig.engine.core.overlong.expects_other_target = lambda: False
    rig.finish(*readers)
    assert [reader.finish for reader in readers] == ["error", "length"]


def test_parked_requests_end_at_their_deadline_or_when_they_are_cancelled(parts):
    rig = make_rig(parts)
    readers = park_requests(rig)
    (cancelled, _), (overdue, _) = rig.engine.core.scheduler.parked.values()
    rig.engine.cancel(cancelled.request.request_id)
    overdue.parked_until_s = -math.inf
    rig.finish(*readers)
    assert [reader.finish for reader in readers] == ["abort", "length"]
    assert not rig.engine.is_busy
