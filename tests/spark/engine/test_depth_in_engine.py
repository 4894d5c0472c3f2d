"""Adaptive depth in the engine: who is asked for drafts, and what is left undone while speculation is paused."""

import threading
from collections.abc import Callable
from copy import replace
from typing import Any
from unittest.mock import Mock

import pytest

from dspark_proto import Lane
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.engine.pacing.depth import (
    DepthPlanner,
)
from dspark_spark.engine.pacing.pass_times import _profile_sizes
from tests.spark.engine.pass_times import DEPTH, flat, steep
from tests.support.rig import CLOCK, Parts, Rig, build_rig, plain_settings, type_of

pytestmark = pytest.mark.on_packed

PROMPT = [3, 14, 15, 92, 65, 35]


def adaptive(parts: Parts, measure: Callable[[int], float], monkeypatch: pytest.MonkeyPatch, **others) -> Rig:
    """An engine whose clock is `measure`; what its steps really take is left out."""
    monkeypatch.setattr("dspark_spark.engine.host_runner.make_forward_timer", lambda *_: measure)
    monkeypatch.setattr(DepthPlanner, "record_timing", lambda *_: None)
    settings = replace(build_rig(parts).engine.settings, adaptive_depth=True, **others)
    return build_rig(parts, settings=settings)


def test_without_the_option_depths_are_full(parts: Parts) -> None:
    rig = build_rig(parts)
    assert rig.engine.core.planner is None
    stats = rig.answer(PROMPT, max_tokens=60).last.stats
    assert stats.drafted > (DEPTH - 1) * stats.rounds


def test_where_rows_are_expensive_nothing_is_drafted(parts: Parts, monkeypatch: pytest.MonkeyPatch) -> None:
    rig = adaptive(parts, steep, monkeypatch)
    plain = build_rig(parts).answer(PROMPT, max_tokens=40)
    reader = rig.answer(PROMPT, max_tokens=40)
    assert reader.ids == plain.ids
    assert reader.last.stats.drafted == 0
    assert rig.labelled("target_only_steps_total") == {"adaptive_depth": 38, "budget": 1}
    rig.check_idle()


def test_a_prompt_in_the_same_pass_does_not_make_drafts_look_cheap(parts, monkeypatch) -> None:
    rig = adaptive(parts, steep, monkeypatch)
    first = rig.ask(PROMPT, max_tokens=30)
    rig.turns(3)
    rig.finish(first, rig.ask(range(100), max_tokens=4))
    assert first.last.stats.drafted == 0


def test_prompts_are_held_back_while_nothing_is_drafted_and_draft_as_well_later(parts, monkeypatch) -> None:
    rig = adaptive(parts, flat, monkeypatch)
    monkeypatch.setattr(rig.link, "feed", Mock(wraps=rig.link.feed))

    def answer(*, fed_during_the_prompt):
        rig.link.feed.reset_mock()
        reader = rig.ask(range(60), max_tokens=30)
        while not reader.ids:
            rig.turns(1)
        assert rig.link.feed.called is fed_during_the_prompt
        rig.finish(reader)
        return reader

    sent_ahead = answer(fed_during_the_prompt=True)
    rig.engine.core.planner._load.account.pause_steps_left = 1
    held_back = answer(fed_during_the_prompt=False)
    assert held_back.ids == sent_ahead.ids
    assert held_back.last.stats.accepted == sent_ahead.last.stats.accepted > 0


def test_no_worker_hears_of_a_request_that_takes_no_drafts(parts, monkeypatch) -> None:
    rig = adaptive(parts, steep, monkeypatch)
    rig.answer(PROMPT, max_tokens=3)  # from now on the planner expects no drafts
    monkeypatch.setattr(rig.link, "lease", Mock(wraps=rig.link.lease))
    monkeypatch.setattr(rig.link, "release", Mock(wraps=rig.link.release))
    rig.answer(range(60), max_tokens=40)
    assert (rig.link.lease.called, rig.link.release.called) == (False, False)
    rig.check_idle()


def test_cached_taps_leave_before_the_rest_of_the_prompt_is_computed(parts, monkeypatch) -> None:
    rig = adaptive(parts, flat, monkeypatch, enable_prefix_caching=True)
    rig.answer(range(70), max_tokens=3)
    counters = rig.wire.worker.counters
    before = counters.context_rows
    reader = rig.ask([*range(70), 7, 7], max_tokens=1)
    rig.finish(reader)
    assert counters.context_rows - before >= 48 <= reader.last.cached_tokens


@pytest.mark.parametrize(("rest", "drafts"), [(0, True), (500, False)])
def test_drafting_does_not_begin_beside_prompts_that_will_make_it_rest(parts, monkeypatch, rest, drafts) -> None:
    rig = adaptive(parts, flat, monkeypatch)
    planner = rig.engine.core.planner
    planner.begin_step(2, frozenset({Lane.GREEDY}))
    planner._load.account.pause_steps_left = rest
    first = rig.ask(PROMPT)
    rig.turns(1)
    rig.finish(first, rig.ask(PROMPT[::-1], max_tokens=40))
    assert (first.last.stats.drafted > 0) is drafts


@pytest.mark.parametrize(("max_tokens", "drafts"), [(14, False), (15, True)])
def test_a_rest_that_ends_just_before_a_request_does_goes_on_for_it(parts, monkeypatch, max_tokens, drafts) -> None:
    rig = adaptive(parts, flat, monkeypatch)
    planner = rig.engine.core.planner
    planner.begin_step(1, frozenset({Lane.GREEDY}))
    planner._load.account.pause_steps_left = 10
    assert (rig.answer(PROMPT, max_tokens=max_tokens).last.stats.drafted > 0) is drafts


@pytest.fixture
def resting_for_two(parts, monkeypatch):
    """An engine that drafts for one request, but not for two."""
    rig = adaptive(parts, flat, monkeypatch)
    planner = rig.engine.core.planner
    planner.begin_step(2, frozenset({Lane.GREEDY}))
    planner._load.account.pause_steps_left = 500
    return rig


@pytest.mark.parametrize(("gap", "drafts"), [(1, False), (3, False), (4, True)])
def test_a_rest_outlasts_short_gaps_between_the_requests_of_a_client(resting_for_two, gap, drafts) -> None:
    rig = resting_for_two
    long = rig.ask(PROMPT, max_tokens=60)
    for _ in range(3):
        rig.finish(rig.ask(PROMPT[::-1], max_tokens=4))
        rig.turns(gap)
    rig.finish(long, rig.ask(PROMPT[::-1], max_tokens=60))
    assert (long.last.stats.drafted > 0) is drafts


def test_a_request_that_finds_the_server_idle_inherits_no_rest(resting_for_two) -> None:
    rig = resting_for_two
    rig.finish(rig.ask(PROMPT, max_tokens=8), rig.ask(PROMPT[::-1], max_tokens=9))
    assert rig.answer(PROMPT, max_tokens=3).last.stats.drafted > 0


def test_while_drafts_come_or_drafting_rests_the_link_is_looked_at_by_the_clock(parts, monkeypatch) -> None:
    rig = adaptive(parts, flat, monkeypatch)
    core = rig.engine.core
    rig.laps_take(verify=22)
    monkeypatch.setattr(rig.link, "pump", Mock(wraps=rig.link.pump))
    reader = rig.ask(PROMPT, max_tokens=100)
    rig.turns(4)
    assert rig.link.pump.call_count == 2  # a step that has got its drafts has just read the link
    core.planner._load.account.pause_steps_left = 22
    rig.turns(21)
    assert rig.link.pump.call_count == 2 + 4
    drafted = core.scheduler.sequences()[0].counters.drafted
    rig.finish(reader)
    assert reader.last.stats.drafted > drafted


def test_depth_falls_with_acceptance_in_the_middle_of_a_request(parts: Parts, monkeypatch: pytest.MonkeyPatch) -> None:
    def measure(rows: int) -> float:
        return 0.010 + 0.003 * rows

    rig = adaptive(parts, measure, monkeypatch)
    monkeypatch.setattr(DepthPlanner, "_add_spare_drafts", lambda _self, _lane, paid, _cheap: paid)
    asked: list[int] = []
    step = rig.link.step

    def spy(requests: Any) -> Any:
        asked.extend(r.depth for r in requests)
        return step(requests)

    monkeypatch.setattr(rig.link, "step", spy)
    reader = rig.answer(PROMPT, temperature=1.0, seed=3, max_tokens=150)
    assert asked[0] == max(asked) > 1
    assert sum(asked[-20:]) / 20 < asked[0] / 2
    assert reader.last.stats.accepted < 0.6 * reader.last.stats.verified
    assert not rig.engine.core.planner._acceptance._request_history  # type: ignore[union-attr]
    rig.check_books()
    rig.check_idle()


def test_the_engine_measures_itself(parts: Parts) -> None:
    settings = replace(build_rig(parts).engine.settings, adaptive_depth=True)
    rig = build_rig(parts, settings=settings)
    readers = [rig.ask(PROMPT[i:], max_tokens=30) for i in range(3)]
    rig.finish(*readers)
    made = rig.engine.core.planner
    assert made is not None
    assert made._times is not None
    assert any(kind.draft_times for kind in made._loads.values())
    assert set(made._times._curve_for(1)._fit.seconds()) >= set(_profile_sizes(4 * (DEPTH + 1)))
    assert made._times._curve_for(1)._batches
    rig.check_idle()


def test_the_plan_is_made_before_anything_is_drawn(parts: Parts, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every step plans, and then sends its STEP message. No outcome of a round is recorded between the two."""
    rig = adaptive(parts, flat, monkeypatch)
    events: list[str] = []
    for owner, name in ((DepthPlanner, "plan"), (DepthPlanner, "record_acceptance"), (type(rig.link), "step")):
        original = getattr(owner, name)

        def note(self: Any, *arguments: Any, original: Any = original, name: str = name) -> Any:
            events.append(name)
            return original(self, *arguments)

        monkeypatch.setattr(owner, name, note)
    readers = [rig.ask(PROMPT[i:], temperature=1.0, seed=i, max_tokens=30) for i in range(2)]
    turns = 0
    while not all(reader.finish for reader in readers):
        turns += rig.engine.step()
    rounds = [i for i, event in enumerate(events) if event == "step"]
    assert len(rounds) > 3
    assert all(events[i - 1] == "plan" and events[i + 1] == "record_acceptance" for i in rounds)
    assert events.count("plan") == turns - 1  # one for all requests in each turn but that of the prompts


def test_a_slow_model_starts_after_one_sweep_and_is_profiled_further_when_idle(parts, monkeypatch) -> None:
    passes, complete = [], threading.Event()

    def measure(rows):
        passes.append(rows)
        if len(passes) == 24:
            complete.set()
        return rows * (3.0 if len(passes) <= 8 else 1.0)

    engine = adaptive(parts, measure, monkeypatch).engine
    assert (engine.core.planner.curve(1).seconds(2), len(passes)) == (pytest.approx(6.0, rel=0.01), 8)
    engine.start()
    assert complete.wait(120)
    engine.stop()
    assert (engine.core.planner.curve(1).seconds(2), len(passes)) == (pytest.approx(2.0, rel=0.01), 24)


def test_a_server_that_is_never_idle_makes_the_pass_that_is_due(parts, monkeypatch) -> None:
    monkeypatch.setattr("dspark_spark.engine.pacing.pass_times.MIN_CHECK_INTERVAL_STEPS", 5)
    rig = build_rig(parts, settings=plain_settings(4, 256, adaptive_depth=True), pass_seconds=flat)
    running, ended = [], threading.Event()
    planner, scheduler = rig.engine.core.planner, rig.engine.core.scheduler
    refine = planner.refine
    monkeypatch.setattr(planner, "refine", lambda: running.append(len(scheduler.running)) or refine())
    reader = rig.ask(PROMPT, max_tokens=40, speculate=False)
    rig.engine.on_delivered.append(lambda: reader.finish and ended.set())
    rig.engine.start()
    assert ended.wait(120)
    rig.engine.stop()
    assert 1 in running


def test_a_request_that_outgrows_the_worker_s_context_does_not_make_drafting_rest(parts, monkeypatch) -> None:
    monkeypatch.setattr("dspark_spark.drafting.leases.LONG_CONTEXT", 32)
    monkeypatch.setattr("dspark_spark.drafting.leases.LOSS_PAUSE_S", 0.0)
    timed = DepthPlanner.record_timing

    def with_times(self, turn):
        """A round that fails has cost the worker the whole context again."""
        draft_s = None if turn.draft_s is None else 0.0 if turn.depth else 0.05
        timed(self, replace(turn, verify_s=0.01, sample_s=0.0, draft_s=draft_s))

    monkeypatch.setattr(DepthPlanner, "record_timing", with_times)
    monkeypatch.setattr("dspark_workers.slots.LONGEST_TEXT", 48)  # as a worker of an earlier release, or a peer's
    settings = plain_settings(4, 256, adaptive_depth=True)
    rig = build_rig(parts, settings=settings, pass_seconds=flat)
    rig.answer(range(30), max_tokens=80)
    assert rig.labelled("proposal_discards_total")["draft_failed"] > 4
    assert rig.answer(PROMPT, max_tokens=20).last.stats.accepted > 0


def test_a_long_context_is_sent_again_more_rarely() -> None:
    def pause_s(rows, losses):
        return DraftLease(0, 1, 0, Lane.GREEDY, 1, 0.0, None, [], context_end=rows, losses=losses).pause_ns() / 1e9

    assert [pause_s(rows, 9) for rows in (100, 1024, 10**6)] == [2, 16, 32]
    assert pause_s(10**6, 1) == 0


def test_a_worker_that_is_always_late_makes_drafting_rest_for_long_prompts_too(parts, monkeypatch) -> None:
    monkeypatch.setattr("dspark_spark.drafting.leases.LONG_CONTEXT", 32)
    timed = DepthPlanner.record_timing

    def with_times(self, turn):
        CLOCK.advance(0.01)
        timed(self, replace(turn, verify_s=0.01, sample_s=0.0, draft_s=turn.draft_s and 0.2))

    monkeypatch.setattr(DepthPlanner, "record_timing", with_times)
    rig = build_rig(parts, deadline_ms=200, settings=plain_settings(4, 256, adaptive_depth=True), pass_seconds=flat)
    rig.wire.down = lambda frame: [] if type_of(frame).name in ("ROW", "COMPLETION") else [frame]
    for _ in range(8):
        rig.answer(range(3, 43), max_tokens=20)
    assert 0 < sum(rig.labelled("proposal_discards_total").values()) <= 4
