"""A run must not pass when a part of the harness itself has stopped working."""

import socket
import threading

import pytest

from dspark.lab.chaos.endpoint_view import EndpointView
from dspark.lab.chaos.judge import judge
from dspark.lab.chaos.run import record_thread_failures
from tests.lab.chaos.test_judge import findings


def test_metrics_that_break_off_are_a_missed_reading():
    def answer_without_the_body():
        connection, _ = listener.accept()
        with connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=answer_without_the_body, daemon=True).start()
        with pytest.raises(OSError, match="broke off its answer"):
            EndpointView(f"http://127.0.0.1:{listener.getsockname()[1]}").metrics()


def test_a_thread_that_dies_fails_the_run(monkeypatch):
    printed = []
    monkeypatch.setattr(threading, "excepthook", printed.append)
    with record_thread_failures() as failures:
        sampler = threading.Thread(target=int, args=("no number",), name="sampler")
        sampler.start()
        sampler.join()
    (problem,) = judge(findings(thread_failures=failures)).problems
    assert "the run is incomplete, because the thread sampler failed with ValueError" in problem
    assert len(printed) == 1
