"""The terminal chat's line for a long prefill."""

import io
import os
import sys
import threading
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from dspark.app.chat import prefill_line, session
from dspark.app.chat.client import ChatError
from dspark.app.chat.exchange import ChatExchange
from dspark.app.chat.history import ChatHistory, UserQuestion
from dspark.app.cli import app
from dspark.app.commands import chatting
from dspark.app.instances import children
from dspark.process.output import live_line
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


def ask(stream, **options):
    """Return the pieces of an answer whose events come from `stream(body)`."""
    return ChatExchange(SimpleNamespace(stream=stream), ChatHistory(None), UserQuestion("q"), None, **options).stream(
        {}
    )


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


@pytest.mark.parametrize(("stderr_type", "shows_prefill"), [(io.StringIO, True), (Terminal, False)])
def test_no_progress_is_requested_without_a_place_for_it(monkeypatch, stderr_type, shows_prefill):
    monkeypatch.setattr(sys, "stderr", stderr_type())
    bodies = []

    def stream(body):
        bodies.append(body)
        yield TEXT

    list(ask(stream, shows_prefill=shows_prefill))
    assert "return_progress" not in bodies[0]


@pytest.mark.parametrize(("options", "shows_prefill"), [([], True), (["--verbose"], False)])
def test_the_log_of_a_private_server_replaces_the_line(monkeypatch, options, shows_prefill):
    chats = []
    monkeypatch.setattr(
        children, "private_server", lambda *words, **named: nullcontext(children.ServerAccess("url", None))
    )
    monkeypatch.setattr(chatting.offer, "offer_for_model", lambda model: [])
    monkeypatch.setattr(session, "run", lambda chat: chats.append(chat) or 0)
    CliRunner().invoke(app, ["run", "tiny", "Who are you?", "--threads=1", *options], catch_exceptions=False)
    assert [chat.shows_prefill for chat in chats] == [shows_prefill]


def test_the_line_fits_its_terminal_when_the_answer_is_piped(terminal, monkeypatch):
    def measure(descriptor):
        if descriptor != terminal.fileno():
            raise OSError
        return os.terminal_size((40, 24))

    monkeypatch.delenv("COLUMNS")
    monkeypatch.setattr(os, "get_terminal_size", measure)
    live_line.StatusLine(terminal).draw(LINE)
    assert terminal.visible_text == LINE[:39]


@pytest.mark.parametrize(("kind", "can_draw"), [("xterm", True), ("dumb", False)])
def test_the_line_never_overwrites_the_last_words_of_an_answer(terminal, monkeypatch, kind, can_draw):
    monkeypatch.setenv("TERM", kind)
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setattr(sys, "stderr", terminal)
    assert prefill_line.can_draw(is_within_answer=True) == can_draw
