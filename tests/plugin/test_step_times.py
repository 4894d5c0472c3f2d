"""The plugin exports how long it blocks vLLM's step, and a speedup that the launcher can read."""

from types import SimpleNamespace

import pytest
from prometheus_client import generate_latest

from dspark.app.launcher import probes
from dspark_spark.monitoring import speedup_view
from dspark_vllm import batch_drafter, metrics_relay, options, proposer
from tests.dspark.app.router.routers import free_port
from tests.plugin.runner import PROMPT, Runner

FORWARD_S = 0.020
KEY = "a" * 32


@pytest.fixture
def timed(parts, monkeypatch):
    """A runner on a clock that only vLLM's forward passes and the waits for drafts move."""
    runner = Runner(parts)
    clock = SimpleNamespace(now_s=0.0, wait_s=0.005, runner=runner)
    for module in (proposer, batch_drafter):
        monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: clock.now_s))
    collect = runner.client.collect

    def wait_and_collect(pending, **keywords):
        clock.now_s += clock.wait_s
        replies = collect(pending, **keywords)
        replies.drafter_s = 0.001
        return replies

    def step(**plan):
        clock.now_s += FORWARD_S
        runner.step(**plan)

    runner.client.collect = wait_and_collect
    clock.step = step
    return clock


def test_the_blocked_time_and_the_speedup_leave_out_prefill_and_idle_time(timed):
    runner = timed.runner
    for name in "ab":
        timed.now_s += 100
        runner.add(name, 0)
        timed.step(**{name: len(PROMPT)})
        for _ in range(3):
            timed.step(**{name: 1})
        runner.finish(name)
    assert runner.count("round_stage_seconds_sum", "vllm_blocked") == pytest.approx(8 * timed.wait_s)
    assert runner.count("decode_seconds_total") == pytest.approx(6 * (FORWARD_S + timed.wait_s))
    assert runner.count("decode_without_drafts_seconds_total") == pytest.approx(12 * FORWARD_S)


def test_the_launcher_reads_a_loss_and_its_cause_with_the_groups_key(timed, monkeypatch):
    timed.wait_s = 0.060
    timed.runner.add("a", 0)
    timed.step(a=len(PROMPT))
    for _ in range(3):
        timed.step(a=1)
    assert b'dspark:recent_rounds{engine="0"} 3.0' in generate_latest(timed.runner.series)
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    port = free_port()
    settings = options.parse({"workers": "tcp://127.0.0.1:1", "metrics_port": port})
    with metrics_relay.serve_series(timed.runner.series, settings):
        figure, cause = speedup_view.describe(probes.read_vllm_speedup(f"http://127.0.0.1:{port}", None, 120))
    assert figure.startswith("speed over no drafts: at most 0.50x? ")
    assert "the link was slow: it took 74%" in cause
