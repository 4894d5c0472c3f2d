"""Formats, repeats, a stalled reader, and the events of a pool."""

import json
import logging
import re
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from dspark.process.output import logs
from tests.support.pool_helpers import kill, silence, start
from tests.support.rig import build_pool_rig

pytestmark = pytest.mark.system


def logged(code):
    head = "import logging; from dspark.process.output import logs; log = logging.getLogger('dspark_spark.x')\n"
    return subprocess.run([sys.executable, "-c", head + code], capture_output=True, text=True).stderr.splitlines()


def record(message, **fields):
    return logging.makeLogRecord({"msg": message, "levelno": logging.WARNING, "fields": fields})


def test_text_has_time_and_level_and_nobody_can_forge_a_line():
    (line,) = logged("logs.configure('warning', 'text', 'spark'); log.info('no'); log.warning('a %s', 'b\\nc')")
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]{12}Z WARNING a b␊c", line)


@pytest.mark.parametrize(("level", "asked", "lines"), [("debug", False, 0), ("error", True, 5)])
def test_the_access_log_follows_its_own_option_and_is_never_summed_up(level, asked, lines):
    requests = "for _ in range(5): logging.getLogger(logs.ACCESS).info('GET')"
    assert len(logged(f"logs.configure({level!r}, 'text', 'spark', {asked})\n{requests}")) == lines


def test_a_crash_is_json_and_repeats_are_written_at_the_end():
    late = "for n in range(50): log.warning('late %d', n, extra=logs.event('late', cause='deadline'))"
    *first, crash, summary = map(json.loads, logged(f"logs.configure('info', 'json', 'spark')\n{late}\n1 / 0"))
    assert [line["message"] for line in first] == ["late 0", "late 1", "late 2"]
    assert "ZeroDivisionError" in crash["exception"]
    assert (summary["event"], summary["repeats"]) == ("late", 47)


def test_the_newest_state_is_summed_up_last_and_a_quiet_window_forgives():
    repeats = logs.RepeatedLineFilter()
    assert sum(repeats.admits(record(text)) for text in ["lost", "back"] * 4 + ["lost"]) == 6
    assert [one.getMessage() for one in repeats.end_window()] == ["back (repeated 1 time)", "lost (repeated 2 times)"]
    assert not repeats.admits(record("lost"))
    repeats.end_window()
    assert repeats.admits(record("back"))


def test_a_stalled_reader_holds_nobody_up(monkeypatch):
    reading, lines = threading.Event(), []
    stalled = SimpleNamespace(write=lambda line: reading.wait() and lines.append(line), flush=lambda: None)
    monkeypatch.setattr(logs, "sys", SimpleNamespace(stderr=stalled))
    monkeypatch.setattr(logs, "QUEUE_LINES", 5)
    monkeypatch.setattr(logs, "FLUSH_S", 60)
    writer = logs.QueuedLogWriter()
    for number in range(100):
        writer.handle(record(str(number)))
    reading.set()
    writer.flush()
    assert lines[-1].startswith(f"{100 - len(lines[:-1])} log lines were dropped")


def test_a_child_is_named_in_both_formats():
    assert logs.relayed("worker 2", "{broken") == "[worker 2] {broken"
    assert json.loads(logs.relayed("worker 2", '{"role": "worker"}')) == {"role": "worker 2"}


@pytest.mark.usefixtures("retry_at_once")
def test_a_pool_logs_each_event_once_and_healthy_rounds_not_at_all(parts, events):
    rig = build_pool_rig(parts, deadline_ms=600_000, now_ns=lambda: 0)

    def said(turns):
        rig.turns(turns)
        return [(one["event"], one.get("worker"), one.get("cause")) for one in events("dspark_spark")]

    assert said(0) == [("joined", "memory 0", "accepted"), ("joined", "memory 1", "accepted")]
    start(rig, max_tokens=150)
    assert said(2) == []
    rig.wires[1].worker.drain(3000)
    assert said(3) == [("drained", "memory 1", "draining")]
    kill(rig.wire)
    assert [event for event, *_ in said(9)] == ["lost", "all_gone", "unreachable"]
    rig.wire.replace_worker(parts.worker(step_deadline_ms=600_000))
    rig.wire.connected = True
    assert said(3) == [("back", "memory 0", "restarted"), ("pool_back", None, None)]
    rig.pool.set_members([rig.member(rig.wire)])
    assert said(1) == [("drained", "memory 1", "removed")]


def test_a_late_round_names_the_worker_and_the_option(parts, events):
    rig = build_pool_rig(parts, 1, deadline_ms=20)
    silence(rig.wire)
    start(rig, 1)
    late = next(one for one in events("dspark_spark") if one["event"] == "late")
    assert re.match("worker memory 0 is late.* 20 ms.*--draft-deadline-ms", late["message"])
