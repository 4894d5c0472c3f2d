"""Writes what a user of several models keeps: a saved conversation, and the file and version that each tag means."""

import shutil
import tempfile
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

import pytest

from dspark.app.chat import saved
from dspark.app.chat.attachments import AttachedImage, TextFile
from dspark.app.chat.history import ChatHistory, HistoryTurn, UserQuestion
from dspark.hub.hub import locate
from tests.compatibility import meanings
from tests.compatibility.record_wire import ROOT, started
from tests.dspark.hub import local_hub

ARCHIVE = "user-data.tar.gz"
CONVERSATION_NAME = "trip-2"


def serve_several_models(release):
    """Return a context in which the models in a release's folder are served with its settings. It yields the URL."""
    return started(ROOT, "serve", "--models-dir", release, "--config", release / "config/gateway.yaml", "--port", "0")


def read_conversation():
    """Return the saved conversation's fields, and the messages with which it would be resumed."""
    conversation = saved.load(CONVERSATION_NAME).record
    return meanings.plain({"fields": asdict(conversation), "messages": conversation.history.as_messages()})


def _save_conversation():
    """Save a conversation in which no field has its default."""
    image = AttachedImage(path="/pictures/map.png", url="data:image/png;base64,iVBORw0KGgo=")
    question = UserQuestion("How far is it?", (image,), (TextFile(name="notes.txt", text="Köln\n你好"),))
    turns = (HistoryTurn(UserQuestion("Hello."), "Hi!"), HistoryTurn(question, r"It is $3\,000$ km."))
    history = ChatHistory("Be brief.", turns, dropped_turns=1, max_context=1024)
    record = saved.ChatFileRecord(
        model="tiny", target="org/Tiny", path_digest="0123456789abcdef", think=False, history=history
    )
    saved.create(record, CONVERSATION_NAME)


def _download_tags(hub):
    """Download two tags at different commits of one repository, and return the content that each has got."""
    tags = ("Q4_K_M", "UD-Q4_K_M")  # the first also matches the second's file
    contents = {}
    for tag, commit in zip(tags, ("a" * 40, "b" * 40), strict=True):
        hub.commit = commit
        hub.files = {f"tiny-{other}.gguf": f"{other} at {commit}".encode() for other in tags}
        contents[f"org/Tiny:{tag}"] = locate(f"org/Tiny:{tag}").download().read_bytes().hex()
    return contents


def record():
    """Write `ARCHIVE` into the working directory, and return what the release reads from it."""
    with tempfile.TemporaryDirectory() as temporary, pytest.MonkeyPatch.context() as monkeypatch:
        folder = Path(temporary, "user")
        monkeypatch.setenv("XDG_DATA_HOME", str(folder / "data"))
        _save_conversation()
        with contextmanager(local_hub.hub.__wrapped__)(Path(temporary), monkeypatch) as hub:
            tags = _download_tags(hub)
        shutil.move(hub.cache, folder / "cache")
        shutil.make_archive(ARCHIVE.removesuffix(".tar.gz"), "gztar", folder)
        return {"conversation": read_conversation(), "tags": tags}
