"""The terminal chat's line for a long prefill."""

import io
import sys
import threading
from types import SimpleNamespace

import pytest

from dspark.app.chat.client import ChatError
from dspark.app.chat.exchange import Exchange
from dspark.app.chat.history import History, Question
from dspark.process import live_line
from tests.support.processes import wait_until

LINE = "prefill: 2,000 of 6,000 prompt tokens (33%), 1,000 cached, 500 tokens/s"
HEARTBEAT = {"choices": [{"delta": {}}]}
TEXT = {"choices": [{"delta": {"content": "fine"}}]}


class Terminal(io.StringIO):
    def isatty(self):
        return True

    def fileno(self):
        return 0

    @property
    def visible_text(self):
        """What a terminal shows after the carriage returns."""
        shown = ""
        for part in self.getvalue().split("\r"):
            shown = part + shown[len(part) :]
        return shown.rstrip()


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(live_line.system, "is_in_foreground", lambda descriptor: True)
    return Terminal()


def report(processed_tokens):
    return HEARTBEAT | {
        "prompt_progress": {"total": 6000, "cache": 1000, "processed": processed_tokens, "time_ms": 2000}
    }


def ask(stream):
    """Return the pieces of an answer whose events come from `stream(body)`."""
    return Exchange(SimpleNamespace(stream=stream), History(None), Question("q"), None).stream({})


@pytest.mark.parametrize("ending", [[report(6000), TEXT], [TEXT], ChatError("cut off"), KeyboardInterrupt()], ids=str)
def test_the_line_is_erased_before_anything_else_is_printed(terminal, monkeypatch, ending):
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(live_line, "PERIOD_S", 0.01)

    def stream(body):
        assert body["return_progress"]
        yield report(2000)
        assert wait_until(lambda: terminal.visible_text == LINE)
        yield HEARTBEAT
        assert terminal.visible_text == LINE
        if isinstance(ending, BaseException):
            raise ending
        yield from ending

    pieces = ask(stream)
    if isinstance(ending, BaseException):
        with pytest.raises(type(ending)):
            next(pieces)
    else:
        assert next(pieces).text == "fine"
    assert terminal.visible_text == ""
    assert "dspark-line" not in [thread.name for thread in threading.enumerate()]


def test_a_short_prefill_writes_nothing(terminal, monkeypatch):
    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(live_line, "PERIOD_S", 600)
    assert len(list(ask(lambda body: (event for event in [report(1000), report(6000), TEXT])))) == 1
    assert terminal.getvalue() == ""


def test_without_a_terminal_no_progress_is_requested(monkeypatch):
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    bodies = []

    def stream(body):
        bodies.append(body)
        yield TEXT

    list(ask(stream))
    assert "return_progress" not in bodies[0]
