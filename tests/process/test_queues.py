"""Waits on a `SimpleQueue` end in time, even if their limit has passed before they begin."""

import queue
import re
import sys
import threading

import pytest

from dspark.process.queues import get_within
from dspark_spark.engine.request_queue import RequestQueue
from tests.support.processes import ROOT

PASSED_LIMIT_S = 1e-9
"""This stands for a thread that is preempted for longer than its limit."""


def test_the_engine_s_wait_for_requests_ends_after_an_earlier_one_has_come():
    inbox = RequestQueue()

    def receive_often():
        for _ in range(10_000):
            inbox.cancel("earlier")
            inbox.receive(0)
            inbox.receive(PASSED_LIMIT_S)

    engine = threading.Thread(target=receive_often, daemon=True)
    engine.start()
    engine.join(60)
    assert not engine.is_alive()


def test_an_item_that_comes_later_ends_the_wait():
    items = queue.SimpleQueue()
    with pytest.raises(queue.Empty):
        get_within(items, 0.001)
    threading.Timer(0.01, items.put, ["late"]).start()
    assert get_within(items, 60) == "late"


def test_an_interrupted_wait_shows_no_earlier_error():
    class InterruptedQueue(queue.SimpleQueue):
        def get(self, timeout):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as interruption:
        get_within(InterruptedQueue(), 60)
    assert interruption.value.__context__ is None


def test_no_python_code_runs_while_the_first_attempt_fails():
    """Ctrl-C can be raised wherever a Python function begins, and would then show the error that is being handled."""
    errors_in_calls = []

    def note_error(frame, event, argument):
        if event == "call":
            errors_in_calls.append(sys.exc_info()[0])

    class FilledLater(queue.SimpleQueue):
        def get(self, timeout):
            return "late"

    sys.setprofile(note_error)
    try:
        get_within(FilledLater(), 60)
    finally:
        sys.setprofile(None)
    assert set(errors_in_calls) == {None}


def test_no_other_module_waits_on_a_simple_queue_with_a_timeout():
    files = [file for folder in ("dspark", "proto", "spark", "workers") for file in (ROOT / folder).rglob("*.py")]
    texts = {file.name: text for file in files if "SimpleQueue" in (text := file.read_text("utf-8"))}
    assert [name for name, text in texts.items() if re.search(r"\.get\(.*timeout=", text)] == ["queues.py"]
