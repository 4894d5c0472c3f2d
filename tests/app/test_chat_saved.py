"""Saving, listing and resuming conversations in the terminal, and that Ctrl-C loses none."""

import errno
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from dspark.app.chat import saved, session
from dspark.app.chat.attachments import Image, TextFile
from dspark.app.chat.conversation import ChatOptions, Conversation
from dspark.app.chat.history import History, Question, Turn
from dspark.errors import UserError
from tests.support.chat_server import running_chat_server


@pytest.fixture(autouse=True)
def folder(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return tmp_path / "dspark" / "chats"


@pytest.fixture
def server():
    with running_chat_server() as running:
        yield running


def record(*questions):
    return saved.Record(model="m", history=History(turns=tuple(Turn(Question(text), "fine") for text in questions)))


def questions_in(name):
    return [turn.question.text for turn in saved.load(name).record.history.turns]


def test_nothing_is_written_unless_the_user_saves(server, folder):
    assert "No conversation is saved" in server.chat("q1\n/list\n").stderr
    assert not folder.parent.exists()


def test_a_saved_conversation_is_private_follows_the_chat_and_resumes_with_its_settings(server, folder):
    server.chat("q1\n/save 'my trip'\nq2\n/new\nother\n", "--system", "be brief", "--no-think", "--api-key", "hush")
    server.chat("", "--resume", "my trip", "q3")
    assert "> q3\nfine" in server.chat("/resume my trip\nq4\n").stderr
    assert server.last_prompt == ["be brief", "q1", "fine", "q2", "fine", "q3", "fine", "q4"]
    assert server.accepted[-1]["enable_thinking"] is False
    assert server.chat("", "--list-chats").stdout.endswith("4 turns  q1\n")
    assert "hush" not in (folder / "my trip.json").read_text()
    assert {path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir())} == {0}


def test_dropped_turns_are_saved_and_return_in_a_larger_context(server):
    server.max_context = 8
    server.chat("q1\nq2\nq3\nq4\nq5\n/save long\n")
    server.chat("q6\n", "--resume", "long")
    assert server.last_prompt[0] == "q3"
    server.max_context = 100
    assert "sees all turns again" in server.chat("q7\n", "--resume", "long").stderr
    assert server.last_prompt[::2] == questions_in("long") == [f"q{number}" for number in range(1, 8)]


def test_a_name_that_is_taken_is_refused_and_a_suggested_one_is_numbered(server):
    notes = server.chat("Why so?\n/save\n/new\nWhy so!\n/save why-so\n/save\n/save\n", status=1).stderr
    assert "another conversation is saved as 'why-so'" in notes
    assert questions_in("why-so") == ["Why so?"]
    assert questions_in("why-so-2") == ["Why so!"]
    assert len(saved.describe_all().splitlines()) == 2


def test_terminals_that_go_on_with_one_conversation_each_keep_their_turns(monkeypatch):
    monkeypatch.setattr(saved, "_LOCK_TIMEOUT_S", 300)
    chat = saved.create(record("q"), "trip")
    with ThreadPoolExecutor(4) as pool:
        names = list(pool.map(lambda text: saved.update(chat, record("q", text)).name, "abcd"))
    assert sorted(names) == ["trip", "trip-2", "trip-3", "trip-4"]
    assert [questions_in(name)[1] for name in names] == list("abcd")


def test_resuming_does_not_replace_unsaved_turns(server):
    saved.create(record("old"), "trip")
    assert "is not saved" in server.chat("q1\n/resume trip\nq2\n", status=1).stderr
    assert server.last_prompt == ["q1", "fine", "q2"]


def test_a_full_disk_leaves_the_file_whole_and_the_chat_running(server, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left")

    saved.create(record("old"), "trip")
    monkeypatch.setattr("os.fsync", fail)
    assert "No space left" in server.chat("q1\nq2\n", "--resume", "trip", status=1).stderr
    assert server.last_prompt[::2] == ["old", "q1", "q2"]
    assert questions_in("trip") == ["old"]


@pytest.mark.parametrize("name", ["../up", "a\\b", ".lock", "NUL", "x" * 300, "\ud800"])
def test_a_name_that_no_file_can_have_is_refused(name):
    with pytest.raises(UserError, match="cannot name"):
        saved.create(record("q"), name)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_format_1_is_written_and_read(encoding):
    question = Question("Köln?", (Image("/a.png", "data:,"),), (TextFile("caf\udce9", "text"),))
    whole = replace(record(), target="org/m", think=True, history=History("be brief", (Turn(question, "ja"),), 1, 64))
    stored = r"""{
        "version": 1, "model": "m", "target": "org/m", "think": true,
        "history": {"system": "be brief", "dropped_turns": 1, "max_context": 64, "turns": [{
            "question": {"text": "Köln?", "images": [{"path": "/a.png", "url": "data:,"}],
                         "files": [{"name": "caf\udce9", "text": "text"}]},
            "answer": "ja"}]}}"""
    chat = saved.create(whole, "trip")
    assert json.loads(chat.path.read_bytes()) == json.loads(stored)
    chat.path.write_text(stored, encoding)
    assert saved.load("trip").record == whole


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ('{"version": 2}', "later release"),
        ('{"version": 1, "mod', "damaged"),
        ('{"version": 1, "model": "m", "history": {"turns": [1]}}', "damaged"),
        ('{"version": 1, "model": "m", "history": {"dropped_turns": -1}}', "damaged"),
        ("[]", "damaged"),
        ("{}", "not a saved conversation"),
    ],
)
def test_a_file_that_cannot_be_read_is_named_and_hides_no_other(folder, content, problem):
    saved.create(record("A good one"))
    (folder / "bad.json").write_text(content)
    with pytest.raises(UserError, match=problem):
        saved.load("bad")
    assert problem in saved.describe_all()
    assert "A good one" in saved.describe_all()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (Conversation, "_show"),
        (Conversation, "_report"),
        (Conversation, "warn_of_workers"),
        (saved.os, "fsync"),
        (Path, "replace"),
    ],
)
def test_a_late_ctrl_c_loses_no_turn(server, monkeypatch, owner, name):
    original = getattr(owner, name)

    def interrupt_once_afterwards(*arguments):
        monkeypatch.setattr(owner, name, original)
        original(*arguments)
        raise KeyboardInterrupt

    def type_lines():
        yield "/save trip"
        monkeypatch.setattr(owner, name, interrupt_once_afterwards)
        yield "q1"
        assert questions_in("trip") == ["q1"]
        yield "q2"
        yield "/exit"

    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(session, "_reader", lambda _: type_lines().__next__)
    assert session.run(ChatOptions(server.url, None, None, None, None)) == 0
    assert getattr(owner, name) is original
    assert questions_in("trip") == ["q1", "q2"]
