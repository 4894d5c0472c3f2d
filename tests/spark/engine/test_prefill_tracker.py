"""A prefill's progress, as the engine reports it to a client, to the log and to `dspark status`."""

import logging

import pytest

from dspark.app.diagnostics import pool_table
from dspark_spark.engine import prefill_tracker
from dspark_spark.engine.async_engine import EngineBridge
from tests.support.rig import LENGTH, build_rig, plain_settings

pytestmark = pytest.mark.on_packed

PROMPT = list(range(1, 101))


@pytest.fixture
def rig(parts):
    settings = plain_settings(slots=1, max_context=LENGTH, max_num_batched_tokens=32, enable_prefix_caching=True)
    return build_rig(parts, settings=settings, deadline_ms=600_000)


@pytest.fixture
def log(caplog):
    """Return a function that lists the lines about prefills so far."""
    caplog.set_level(logging.INFO, prefill_tracker.logger.name)
    return lambda: [record.getMessage() for record in caplog.records if record.name == prefill_tracker.logger.name]


def list_counts(reader):
    reports = [delta.progress for delta in reader.deltas if delta.progress]
    return [(report.total, report.cache, report.processed) for report in reports]


def test_progress_comes_before_each_chunk_and_before_the_first_token(rig):
    rig.laps_take(verify=500)
    reader = rig.answer(PROMPT, reports_progress=True)
    assert list_counts(reader) == [(100, 0, processed) for processed in (0, 32, 64, 96, 100)]
    assert [delta.progress.time_ms for delta in reader.deltas[:5]] == [0, 500, 1000, 1500, 2000]

    unasked = rig.answer(PROMPT, cache_salt="another")
    assert list_counts(unasked) == []
    assert unasked.ids == reader.ids


def test_the_cached_part_counts_as_processed(rig):
    rig.answer(PROMPT[:80], max_tokens=1)
    reader = rig.answer(PROMPT, reports_progress=True)
    cached_tokens = reader.last.cached_tokens
    assert cached_tokens > 68
    assert list_counts(reader) == [(100, cached_tokens, cached_tokens), (100, cached_tokens, 100)]


def test_the_wait_for_a_slot_is_no_part_of_the_prefill(rig):
    rig.laps_take(verify=500)
    rig.ask([7, 8, 9], speculate=False)
    queued = rig.ask(PROMPT, reports_progress=True)
    rig.turns(5)
    assert queued.deltas == []
    rig.finish(queued)
    assert queued.deltas[4].progress.time_ms == 2000


def test_a_preempted_prefill_begins_again_with_what_the_cache_has_kept(rig):
    reader = rig.ask(PROMPT, reports_progress=True)
    rig.turns(2)
    rig.finish(rig.ask([200, 201], priority=-1, max_tokens=2), reader)
    first_run = list_counts(reader)[:3]
    second_run = list_counts(reader)[3:]
    assert first_run == [(100, 0, 0), (100, 0, 32), (100, 0, 64)]
    _, cached_tokens, processed_tokens = second_run[0]
    assert processed_tokens == cached_tokens
    assert second_run[-1] == (100, cached_tokens, 100)


def test_a_client_that_has_tokens_gets_no_more_progress(rig):
    reader = rig.ask(PROMPT, reports_progress=True, speculate=False)
    rig.turns(6)
    rig.finish(rig.ask([200, 201], priority=-1, max_tokens=2), reader)
    assert rig.total("num_preemptions_total") == 1
    assert len(list_counts(reader)) == 5
    assert list_counts(rig.answer(PROMPT, reports_progress=True, resumed_ids=(5, 6))) == []


def test_a_long_prefill_is_logged_at_intervals_and_at_its_end(rig, log, monkeypatch):
    monkeypatch.setattr(prefill_tracker, "MIN_LOGGED_TOKENS", 200)
    rig.laps_take(verify=2000)
    rig.answer(list(range(1, 241)), name="long", max_tokens=1)
    assert log() == [
        "prefill running after 4 s: 64 of 240 prompt tokens (26%), 0 cached, 16 tokens/s (long)",
        "prefill running after 14 s: 224 of 240 prompt tokens (93%), 0 cached, 16 tokens/s (long)",
        "prefill done after 16 s: 240 of 240 prompt tokens (100%), 0 cached, 15 tokens/s (long)",
    ]


@pytest.mark.parametrize(("min_tokens", "pass_ms"), [(101, 5000), (1, 700)], ids=["few tokens", "little time"])
def test_a_short_prefill_is_not_logged(rig, log, monkeypatch, min_tokens, pass_ms):
    monkeypatch.setattr(prefill_tracker, "MIN_LOGGED_TOKENS", min_tokens)
    rig.laps_take(verify=pass_ms)
    rig.answer(PROMPT)
    assert log() == []


def test_status_shows_a_slow_prefill_in_round_numbers_until_it_is_cancelled(rig, log, monkeypatch):
    monkeypatch.setattr(prefill_tracker, "MIN_LOGGED_TOKENS", 1)
    bridge = EngineBridge(rig.engine, "tiny", {})
    rig.laps_take(verify=1000)
    reader = rig.ask(list(range(1, 241)), name="long")
    rig.turns(4)
    assert rig.engine.core.prefills.list_slow(now_s=0.9) == []
    assert bridge.describe()["prefills"] == [{"total": 240, "cache": 0, "processed": 128, "time_ms": 4000}]
    assert "prefill: 128 of 240 prompt tokens (53%), 0 cached" in pool_table.render(bridge.describe())

    rig.engine.cancel("long")
    rig.finish(reader)
    assert "prefills" not in bridge.describe()
    assert log()[-1].startswith("prefill stopped after 4 s: 128 of 240")
