"""The estimated speed over no drafts, and the counts by drafter. The engine runs on a clock that the test moves."""

from copy import replace
from dataclasses import asdict

import pytest

from dspark.app.diagnostics import pool_table
from dspark_spark.drafting.decode_time import DecodeStep, DecodeTime
from dspark_spark.drafting.drafter_label import label_drafter
from dspark_spark.drafting.leases import WorkerStatus
from dspark_spark.engine.pacing.depth import DepthPlanner
from dspark_spark.monitoring.metrics import RoundRecord, ServerMetrics
from tests.support.rig import Wire, build_pool_rig, build_rig

pytestmark = pytest.mark.on_packed

PROMPT = [3, 14, 15, 92, 65, 35]
DRAFTING_S = 0.002


def pass_s(batch_tokens):
    return 0.020 + 0.001 * batch_tokens


def build_timed_rig(parts, monkeypatch, slowdown=1, **settings):
    """An engine whose passes take `slowdown` times what its profile says."""
    monkeypatch.setattr(DepthPlanner, "record_timing", lambda *_: None)
    settings = replace(build_rig(parts).engine.settings, adaptive_depth=True, **settings)
    rig = build_rig(parts, settings=settings, pass_seconds=pass_s)
    core = rig.engine.core
    run_stage = core.run_stage
    rig.now_s = 0.0

    def on_test_clock(events, _real_ns):
        if core.stopwatch.lap == "verify":
            rig.now_s += slowdown * pass_s(core.current_step.batch.decode_rows())
        elif core.stopwatch.lap == "link":
            rig.now_s += DRAFTING_S
        return run_stage(events, round(rig.now_s * 1e9))

    core.run_stage = on_test_clock
    return rig


@pytest.mark.parametrize("slowdown", [1, 3])
@pytest.mark.parametrize(("requests", "request_groups"), [(1, 1), (4, 1), (4, 2)])
def test_the_estimate_is_the_time_of_plain_steps(parts, monkeypatch, slowdown, requests, request_groups):
    rig = build_timed_rig(parts, monkeypatch, slowdown, request_groups=request_groups)
    readers = [rig.ask(PROMPT, max_tokens=61) for _ in range(requests)]
    rig.finish(*readers)
    assert all(reader.last.stats.accepted for reader in readers)
    plain_s = 60 * slowdown * pass_s(requests)
    tolerance = 0.02 if requests == 1 else 0.1  # several requests do not end in the same step
    assert rig.total("decode_without_drafts_seconds_total") == pytest.approx(plain_s, rel=tolerance)
    assert rig.total("decode_seconds_total") == pytest.approx(rig.now_s - slowdown * pass_s(0), rel=tolerance)
    (worker,) = rig.link.workers
    assert 0.8 * plain_s < worker.decode_without_drafts_s <= rig.total("decode_without_drafts_seconds_total") + 1e-9


def test_steps_without_drafts_count_as_neither_gain_nor_loss(parts, monkeypatch):
    rig = build_timed_rig(parts, monkeypatch)
    rig.finish(rig.ask(PROMPT, max_tokens=41, speculate=False))
    assert rig.engine.metrics.describe_speedup(None)["speed_over_no_drafts"] == 1
    assert rig.link.workers[0].decode_s == 0


@pytest.mark.parametrize(("reported_s", "cause"), [(0.0, "link"), (0.9, "worker")])
def test_a_long_wait_is_blamed_on_whoever_took_it(parts, monkeypatch, reported_s, cause):
    monkeypatch.setitem(globals(), "DRAFTING_S", 1.0)
    rig = build_timed_rig(parts, monkeypatch)
    reader = rig.engine.core.contexts.client.reader
    read = reader.read
    reader.read = lambda *arguments: replace(read(*arguments), drafter_s=reported_s)
    rig.finish(rig.ask(PROMPT, max_tokens=21))
    facts = rig.engine.metrics.describe_speedup(rig.link.workers)
    assert facts["recent_decoding"]["loss_cause"] == cause
    assert 0 < facts["workers"][0]["recent_speedup"] < 0.2


def test_a_new_drafter_at_an_old_address_starts_from_zero(parts):
    rig = build_pool_rig(parts, 1)
    old = replace(rig.pool._wanted[0].member, drafter="/drafters/old")
    for member in (old, replace(old, drafter="/drafters/new")):
        wire = Wire(parts.worker(step_deadline_ms=600_000))
        rig.pool.set_members([replace(member, connect=lambda wire=wire: wire)])
        rig.turns(3)
        assert [worker.verified for worker in rig.pool.workers] == [0]
        verified = rig.answer(PROMPT, max_tokens=20).last.stats.verified
        (worker,) = rig.pool.workers
        assert worker.drafter.startswith(member.drafter.removeprefix("/drafters/") + "@")
        series = f'dspark:drafter_verified_tokens_total{{drafter="{worker.drafter}",worker="{worker.address}"}}'
        assert rig.metrics()[series] == verified > 0


@pytest.mark.parametrize(("drafters", "drafting_workers"), [("aa", 1), ("ab", 2), ("aab", 2), ("abc", 3)])
def test_drafters_take_turns_when_requests_come_one_at_a_time(parts, drafters, drafting_workers):
    rig = build_pool_rig(parts, 1)
    wires = [Wire(parts.worker(step_deadline_ms=600_000)) for _ in drafters]
    rig.pool.set_members([rig.member(wire, drafter) for wire, drafter in zip(wires, drafters, strict=True)])
    rig.turns(3)
    for _ in range(3):
        rig.answer(PROMPT, max_tokens=12)
    assert sum(worker.verified > 0 for worker in rig.pool.workers) == drafting_workers


def test_the_shown_speedup_starts_anew_with_other_drafters_and_the_counters_go_on():
    metrics = ServerMetrics(1)
    old = WorkerStatus("a", "up", 0, None, drafter="old")
    metrics.set_pool([old])
    metrics.record_round(RoundRecord(decode_time=DecodeStep(DecodeTime(2.0, 3.0, 1))))
    for workers in ([], [old], [old, replace(old, address="b")]):
        metrics.set_pool(workers)
        assert metrics.describe_speedup(None)["speed_over_no_drafts"] == 1.5
    metrics.set_pool([replace(old, drafter="new")])
    assert metrics.describe_speedup(None)["speed_over_no_drafts"] is None
    assert b"dspark:decode_without_drafts_seconds_total 3.0" in metrics.render()


def test_status_shows_the_estimate_with_each_pool_and_drafter():
    worker = WorkerStatus("tcp://a:1", "up", 0, None, drafter="v2@abc", decode_s=2.0, decode_without_drafts_s=3.0)
    canary = asdict(worker) | {"pool": "canary", "rounds": 500, "recent_speedup": 0.8, "recent_rounds": 20}
    titles, row, _ = pool_table.render({"workers": [canary]}).splitlines()
    assert titles.split() == ["WORKER", "STATE", "SPEEDUP", "POOL", "DRAFTER"]
    assert row.split() == ["tcp://a:1", "up", "0.80x?", "canary", "v2@abc"]
    titles, row, *_ = pool_table.render({"workers": [canary, canary | {"address": "b", "drafter": "v1"}]}).splitlines()
    assert dict(zip(titles.split(), row.split(), strict=True))["AVERAGE"] == "1.50x"


@pytest.mark.parametrize(
    ("location", "name"),
    [
        ("/home/me/drafters/v2", "v2"),
        ("/home/me/runs/shop/checkpoint", "shop"),
        (r"C:\Users\me\runs\shop\checkpoint", "shop"),
        ("/home/me/.cache/hub/models--org--Tiny-1B/snapshots/0123abcd", "Tiny-1B"),
    ],
)
def test_a_label_has_the_drafters_name_and_digest_but_no_path(location, name):
    assert label_drafter(location, "sha256:0123456789") == f"{name}@456789"
