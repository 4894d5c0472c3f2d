"""A worker's live line: its figures, and a terminal that it shares with the log."""

import os
import sys
import threading

import pytest

from dspark.process.output import live_line
from dspark_workers.activity import ActivityMeter, WorkerActivity
from tests.spark.conftest import parts  # noqa: F401
from tests.support.pool_helpers import PROMPT
from tests.support.rig import build_rig
from tests.workers.verifier_side import spark_of

SECOND = 10**9


def test_the_worker_counts_what_the_verifier_does_but_for_the_last_round(parts):  # noqa: F811
    rig = build_rig(parts)
    stats, counters = rig.answer(PROMPT, max_tokens=60).last.stats, rig.wire.worker.counters
    verified, accepted = sum(stats.per_step_verified[:-1]), sum(stats.per_step_accepted[:-1])
    assert 0 < accepted < verified
    assert (counters.judged_tokens, counters.accepted_tokens) == (verified, accepted)
    assert counters.answer_tokens == accepted + stats.rounds - 1


def test_the_line_follows_a_request(parts):  # noqa: F811
    worker, now = parts.worker(), [0]
    meter = ActivityMeter(worker, lambda: now[0])

    def line_at(seconds):
        now[0] = seconds * SECOND
        return meter.read().line()

    assert line_at(0) == "waiting for a verifier"
    spark = spark_of(parts, worker)
    assert line_at(0) == "drafting for local: idle"
    spark.open(0)
    assert line_at(0) == "drafting for local: 1 request, no drafts asked for"
    worker.counters.answer_tokens, worker.counters.accepted_tokens, worker.counters.judged_tokens = 4, 3, 4
    assert line_at(2) == "drafting for local: 1 request, 2.0 tokens/s, 3 draft tokens accepted"
    assert line_at(30) == "waiting for a verifier"


def test_a_parent_names_the_verifier():
    told = WorkerActivity(["127.0.0.1"], 2, 31.5, 1200)
    assert told.line("desk") == "drafting for desk: 2 requests, 31.5 tokens/s, 1,200 draft tokens accepted"


def screen_of(written):
    """The lines that a terminal shows after so much."""
    lines = []
    for raw in written.split("\n"):
        shown = ""
        for part in raw.split("\r"):
            shown = part + shown[len(part) :]
        lines.append(shown.rstrip())
    return lines


@pytest.mark.parametrize("is_in_front", [True, False])
def test_the_log_passes_above_the_line_and_nothing_is_left_of_it(monkeypatch, is_in_front):
    pytest.importorskip("termios")
    ours, its = os.openpty()
    ticks = threading.Semaphore(0)
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr(live_line, "PERIOD_S", 0.001)
    monkeypatch.setattr(live_line.system, "is_in_foreground", lambda terminal: is_in_front)
    monkeypatch.setattr(live_line.logs, "is_json", lambda: False)

    def wait_for_a_drawing():
        while ticks.acquire(blocking=False):
            pass
        assert all(ticks.acquire(timeout=60) for _ in range(2))

    with open(its, "w") as terminal, monkeypatch.context() as patch, open(ours, "rb", 0) as screen:
        patch.setattr(sys, "stdout", terminal)
        patch.setattr(sys, "stderr", terminal)
        with live_line.show(lambda: ticks.release() or "a live\x1bline that is too long"):
            wait_for_a_drawing()
            sys.stderr.write("log\n")
            print("half", end="")
            wait_for_a_drawing()
            print(" whole")
            wait_for_a_drawing()
        print("end", flush=True)
        written = ""
        while not written.endswith("end\r\n"):
            written += screen.read(4096).decode()
    assert screen_of(written) == ["log", "half whole", "end", ""]
    assert ("\ra live?line that is\r" in written) == is_in_front


def test_a_pipe_gets_no_line(capsys, monkeypatch):
    monkeypatch.setattr(live_line, "call_every_second", lambda act: pytest.fail("a thread was started"))
    with live_line.show(lambda: "live"):
        print("log")
    assert capsys.readouterr().out == "log\n"
