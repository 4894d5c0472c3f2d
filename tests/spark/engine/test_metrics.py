"""The metrics registry: names, zeros from the start, and what a round adds."""

import asyncio
import threading
from types import SimpleNamespace
from typing import get_args

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.leases import WorkerState, WorkerStatus
from dspark_spark.engine.api import GenerateRequest, QueueState, SamplingParams
from dspark_spark.engine.async_engine import EngineBridge
from dspark_spark.engine.queue_watch import QueueWatch
from dspark_spark.monitoring.link_reporter import LinkReporter
from dspark_spark.monitoring.metrics import CONTENT_TYPE, RoundRecord, ServerMetrics


def samples(metrics: ServerMetrics) -> dict[str, float]:
    """Series name with labels -> value, as Prometheus would parse it."""
    found = {}
    for family in text_string_to_metric_families(metrics.render().decode()):
        for sample in family.samples:
            labels = ",".join(f"{name}={value}" for name, value in sorted(sample.labels.items()))
            found[f"{sample.name}{{{labels}}}" if labels else sample.name] = sample.value
    return found


ZERO_FROM_THE_START = [
    "dspark:num_requests_running",
    "dspark:num_requests_waiting",
    "dspark:prompt_tokens_total",
    "dspark:generation_tokens_total",
    "dspark:request_success_total{finished_reason=stop}",
    "dspark:request_success_total{finished_reason=length}",
    "dspark:request_success_total{finished_reason=abort}",
    "dspark:request_success_total{finished_reason=error}",
    "dspark:time_to_first_token_seconds_count",
    "dspark:inter_token_latency_seconds_count",
    "dspark:e2e_request_latency_seconds_count",
    "dspark:spec_decode_num_drafts_total",
    "dspark:draft_audits_total{result=passed}",
    "dspark:draft_audits_total{result=failed}",
    "dspark:spec_decode_num_draft_tokens_total",
    "dspark:spec_decode_num_verified_tokens_total",
    "dspark:spec_decode_num_accepted_tokens_total",
    "dspark:spec_decode_num_accepted_tokens_per_pos_total{position=0}",
    "dspark:spec_decode_num_accepted_tokens_per_pos_total{position=1}",
    "dspark:spec_decode_num_accepted_tokens_per_pos_total{position=2}",
    "dspark:residual_identity_failures_total",
    "dspark:worker_up",
    "dspark:pool_workers{state=connecting}",
    "dspark:pool_workers{state=up}",
    "dspark:pool_workers{state=late}",
    "dspark:pool_workers{state=draining}",
    "dspark:pool_workers{state=quarantined}",
    "dspark:lease_takeovers_total{cause=worker_down}",
    "dspark:lease_takeovers_total{cause=draining}",
    "dspark:lease_takeovers_total{cause=quarantined}",
    "dspark:lease_takeovers_total{cause=late}",
    "dspark:lease_takeovers_total{cause=refused}",
    "dspark:request_respeculate_seconds_count",
    "dspark:alarm{name=zero_acceptance}",
    "dspark:worker_reconnects_total",
    "dspark:generation_bumps_total",
    "dspark:wire_sent_bytes_total",
]


@pytest.mark.parametrize("series", ZERO_FROM_THE_START)
def test_series_exist_with_zero_before_anything_happened(series: str) -> None:
    assert samples(ServerMetrics(num_speculative_tokens=3))[series] == 0


def test_without_speculation_there_are_no_positions() -> None:
    assert not [name for name in samples(ServerMetrics(0)) if "per_pos_total" in name]


def test_round_adds_up() -> None:
    metrics = ServerMetrics(2)
    record = RoundRecord(
        drafts=3,
        drafted_tokens=6,
        verified_tokens=4,
        accepted_per_position=(2, 1),
        discards={"late": 1},
        target_only={"late": 1, "no_worker": 2},
        residual_identity_failures=1,
        stage_seconds={"verify": 0.02, "sample": 0.001},
    )
    metrics.record_round(record)
    metrics.record_round(record)
    seen = samples(metrics)
    assert seen["dspark:spec_decode_num_drafts_total"] == 6
    assert seen["dspark:spec_decode_num_draft_tokens_total"] == 12
    assert seen["dspark:spec_decode_num_verified_tokens_total"] == 8
    assert seen["dspark:spec_decode_num_accepted_tokens_total"] == 6
    assert seen["dspark:spec_decode_num_accepted_tokens_per_pos_total{position=0}"] == 4
    assert seen["dspark:spec_decode_num_accepted_tokens_per_pos_total{position=1}"] == 2
    assert seen["dspark:proposal_discards_total{reason=late}"] == 2
    assert seen["dspark:target_only_steps_total{reason=no_worker}"] == 4
    assert seen["dspark:residual_identity_failures_total"] == 2
    assert seen["dspark:round_stage_seconds_count{stage=verify}"] == 2
    assert seen["dspark:round_stage_seconds_sum{stage=verify}"] == pytest.approx(0.04)


def test_link_and_load() -> None:
    metrics = ServerMetrics(1)
    metrics.set_load(running=3, waiting=2)
    metrics.worker_up.set(1)
    metrics.worker_reconnects.inc()
    metrics.generation_bumps.inc(4)
    metrics.wire_drops.labels("stale").inc()
    metrics.wire_drops.labels("corrupt").inc(2)
    seen = samples(metrics)
    assert (seen["dspark:num_requests_running"], seen["dspark:num_requests_waiting"]) == (3, 2)
    assert seen["dspark:worker_up"] == 1
    assert seen["dspark:worker_reconnects_total"] == 1
    assert seen["dspark:generation_bumps_total"] == 4
    assert seen["dspark:wire_drops_total{cause=stale}"] == 1
    assert seen["dspark:wire_drops_total{cause=corrupt}"] == 2
    metrics.worker_up.set(0)
    assert samples(metrics)["dspark:worker_up"] == 0


def test_the_pool_is_shown_as_it_is_now() -> None:
    metrics = ServerMetrics(1)
    a, b = WorkerStatus("tcp://a:1", "up", 3, None), WorkerStatus("tcp://b:2", "late", 1, "slow")
    metrics.set_pool([a, b, WorkerStatus("tcp://a:1", "draining", 2, None)])
    seen = samples(metrics)
    states = {state: seen[f"dspark:pool_workers{{state={state}}}"] for state in get_args(WorkerState)}
    assert states == dict.fromkeys(states, 0) | {"up": 1, "late": 1, "draining": 1}
    assert seen["dspark:pool_leases{worker=tcp://a:1}"] == 5  # one leaves, its successor listens at the same address
    assert seen["dspark:pool_leases{worker=tcp://b:2}"] == 1
    metrics.set_pool([b])
    seen = samples(metrics)
    assert "dspark:pool_leases{worker=tcp://a:1}" not in seen
    assert seen["dspark:pool_workers{state=up}"] == 0


def test_what_a_worker_gives_has_series_once_it_is_known() -> None:
    metrics = ServerMetrics(1)
    gives = {"round_trip_ms": 2.0, "drafted": 9, "accepted": 4, "gain": 1.1, "freed_bytes": 7}
    metrics.set_pool([WorkerStatus("a", "up", 0, None, **gives), WorkerStatus("b", "up", 0, None, is_used=False)])
    names = "round_trip_seconds", "draft_tokens_total", "accepted_tokens_total", "gain_ratio", "freed_bytes", "used"
    a, b = ([samples(metrics).get(f"dspark:pool_{name}{{worker={one}}}") for name in names] for one in "ab")
    assert (a, b) == ([0.002, 9, 4, 1.1, 7, 1], [None, 0, 0, None, None, 0])


def test_takeovers_and_recoveries_are_published_once() -> None:
    metrics, pool = ServerMetrics(1), DraftPool([])
    reporter = LinkReporter(metrics)
    pool.counts.failovers["late"] += 2
    pool.counts.respeculations += [0.5, 1.5]
    reporter.publish(pool)
    reporter.publish(pool)
    seen = samples(metrics)
    assert seen["dspark:lease_takeovers_total{cause=late}"] == 2
    assert seen["dspark:request_respeculate_seconds_count"] == 2
    assert seen["dspark:request_respeculate_seconds_sum"] == 2.0


def test_version_names_every_worker() -> None:
    engine = SimpleNamespace(link=DraftPool([]), core=SimpleNamespace(max_context=8, drafter=None), on_delivered=[])
    engine.core.model_runner = SimpleNamespace(drafts_in_round=False)
    engine.on_hang = []
    engine.settings = SimpleNamespace(slots=4)
    engine.outage = None
    engine.slow_prefills = []
    engine.link.status_snapshot = (
        WorkerStatus("tcp://a:1", "up", 3, None),
        WorkerStatus("tcp://b:2", "late", 1, "slow"),
    )
    engine.metrics = ServerMetrics(1)
    engine.metrics.alarms.set("pool_degraded", "why")
    unknown = {"wire_version": None, "slots": None, "epoch": None, "place": "remote", "is_used": True, "note": None}
    unknown |= {"round_trip_ms": None, "drafted": 0, "verified": 0, "accepted": 0, "gain": None, "freed_bytes": None}
    unknown |= {"drafter": "", "decode_s": 0, "decode_without_drafts_s": 0, "rounds": 0}
    unknown |= {"recent_speedup": None, "recent_rounds": 0}
    engine.link.trouble = "--workers-file x: line 2"
    facts = EngineBridge(engine, "target", {"dtype": "fp32"}).describe()  # type: ignore[arg-type]
    idle = {"running": 0, "waiting": 0, "kv_cache_usage": 0.0, "prefix_cache_hit_rate": 0.0}
    idle |= {"slots": 4, "prefill_s_per_token": 0.0}
    assert facts == {
        "dtype": "fp32",
        "max_context": 8,
        "load": idle,
        "speed_over_no_drafts": None,
        "worker": "down",
        "worker_reconnects": 0,
        "worker_error": "--workers-file x: line 2",
        "workers": [
            {"address": "tcp://a:1", "state": "up", "leases": 3, "last_error": None, **unknown},
            {"address": "tcp://b:2", "state": "late", "leases": 1, "last_error": "slow", **unknown},
        ],
        "alarms": {"pool_degraded": "why"},
    }
    engine.link = None
    facts = EngineBridge(engine, "target", {}).describe()  # type: ignore[arg-type]
    assert facts == {"max_context": 8, "worker": "none", "load": idle, "speed_over_no_drafts": None}


async def test_a_request_counts_its_wait_once_it_has_a_slot() -> None:
    metrics = ServerMetrics(0)
    states = []
    request = GenerateRequest("a", (1,), SamplingParams(), on_queue_state=states.append)
    watch = QueueWatch()
    watch.add(request)
    full = SimpleNamespace(running={}, is_queued={"a"}.__contains__)
    for is_draining in (False, False, True):
        watch.update(full, metrics, is_draining)
    assert b"dspark:request_queue_time_seconds_count 0.0" in metrics.render()
    for _ in range(2):
        watch.update(SimpleNamespace(running={"a": None}), metrics, is_draining=True)
    await asyncio.sleep(0)
    assert states == [QueueState.WAITING, QueueState.DRAINING, QueueState.RUNNING]
    assert b"dspark:request_queue_time_seconds_count 1.0" in metrics.render()


def test_request_series() -> None:
    metrics = ServerMetrics(1)
    metrics.record_prompt(7)
    metrics.record_delta(3, 0.2, is_first=True)
    metrics.record_delta(2, 0.05, is_first=False)
    metrics.record_finish("length", 0.25)
    seen = samples(metrics)
    assert seen["dspark:prompt_tokens_total"] == 7
    assert seen["dspark:generation_tokens_total"] == 5
    assert seen["dspark:time_to_first_token_seconds_sum"] == pytest.approx(0.2)
    assert seen["dspark:inter_token_latency_seconds_sum"] == pytest.approx(0.05)
    assert seen["dspark:request_success_total{finished_reason=length}"] == 1
    assert seen["dspark:e2e_request_latency_seconds_count"] == 1


def test_two_registries_in_one_process_do_not_mix() -> None:
    first, second = ServerMetrics(1), ServerMetrics(1)
    first.record_prompt(5)
    assert samples(second)["dspark:prompt_tokens_total"] == 0


def test_threads_lose_no_round() -> None:
    metrics = ServerMetrics(1)
    record = RoundRecord(drafts=1, drafted_tokens=1, verified_tokens=1, accepted_per_position=(1,))

    def many() -> None:
        for _ in range(500):
            metrics.record_round(record)

    threads = [threading.Thread(target=many) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert samples(metrics)["dspark:spec_decode_num_accepted_tokens_total"] == 2000


def test_content_type_is_the_text_format() -> None:
    assert CONTENT_TYPE.startswith("text/plain")
