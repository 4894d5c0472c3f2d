"""What `dspark status`, `chat` and the page say of each worker."""

import io
import json
from dataclasses import asdict
from types import SimpleNamespace

import pytest
from rich.console import Console
from typer.testing import CliRunner

from dspark.app.chat.client import ChatClient
from dspark.app.chat.conversation import ChatOptions, TerminalChat
from dspark.app.cli import app
from dspark.app.diagnostics import pool_table, replica_status, status_watch
from dspark.app.launcher import control
from dspark.errors import UserError
from dspark.startup.settings.common import DEFAULT_URL
from dspark_spark.drafting.leases import WorkerStatus


def worker(address="laptop", state="up", error=None, **others):
    return asdict(WorkerStatus(address, state, 0, error, **others))


def own(state="up", **others):
    return worker("plain+ipc://@dspark-1", state, place="own", **others)


GIVES = {
    "round_trip_ms": 1.23,
    "drafted": 3000,
    "verified": 2000,
    "accepted": 1040,
    "gain": 1.041,
    "freed_bytes": 310 << 20,
}
JOINED = {"workers": [own("ended", is_used=False), worker(slots=8, wire_version="2.1", **GIVES)]}
AWAY = {"workers": [own(), worker(state="away", is_used=False)]}


def test_the_table_shows_what_a_machine_gives():
    assert pool_table.render(JOINED).splitlines()[:3] == [
        "WORKER         STATE  REQUESTS  ROUND TRIP  ACCEPTED              GAIN   FREED    WIRE",
        "local drafter  ended  -         -           -                     -      -        -",
        "laptop         up     0 of 8    1.2 ms      1,040 of 2,000 (52%)  1.04x  310 MiB  2.1",
    ]
    assert pool_table.is_healthy(JOINED)


@pytest.mark.parametrize(
    ("other", "said", "is_healthy"),
    [
        (worker(is_used=False, note="It is not used, because so."), "laptop is not used, because so.", True),
        (worker(state="away", is_used=False), "laptop is away.", True),
        (worker(state="connecting", is_used=False, note="It is fetching."), "laptop is fetching.", True),
        (worker(state="connecting", error="x", note="It cannot draft: x."), "laptop cannot draft: x.", False),
        (worker(state="connecting", error="no connection to laptop: why"), "laptop is down: why", False),
        (worker(state="refused", error="the worker refused: why\x1b[2J"), "laptop refuses this server: why␛[2J", False),
        ({"address": "old", "state": "late", "leases": 0, "last_error": None}, "old answers too late.", False),
    ],
)
def test_a_machine_that_does_not_draft_is_explained(other, said, is_healthy):
    facts = {"workers": [own(), other]}
    assert pool_table.render(facts).splitlines()[3:] == [said]
    assert pool_table.is_healthy(facts) == is_healthy


def test_a_model_that_is_down_is_not_said_to_run_alone():
    facts = {"ready": False, "worker": "down", "worker_error": "the model is down: laptop is lost"}
    assert pool_table.render(facts) == "error: the model is down: laptop is lost\nthe server takes no requests now"


def test_chat_says_once_that_a_worker_is_down_and_once_that_it_is_back(monkeypatch):
    looks = iter((JOINED, AWAY, AWAY, JOINED))
    monkeypatch.setattr(ChatClient, "engine", lambda self: next(looks))
    monkeypatch.setattr(ChatClient, "stream", lambda self, fields: (one for one in ()))
    said = []
    conversation = TerminalChat(ChatOptions("", None, None, None, None), Console(), Console())
    for _ in range(4):
        conversation.display.notes = Console(file=(shown := io.StringIO()))
        conversation.ask("hi")
        said.append(shown.getvalue().partition("no drafts\n")[2])
    assert said == ["", "warning: laptop is away.\nDrafting now: local drafter\n", "", "Drafting now: laptop\n"]


def test_chat_warns_of_a_machine_that_fails_and_not_while_it_fetches(monkeypatch):
    fetches = worker(state="connecting", is_used=False, note="It is fetching.")
    looks = iter((fetches, fetches | {"last_error": "x", "note": "It cannot draft: x."}))
    monkeypatch.setattr(ChatClient, "engine", lambda self: {"workers": [next(looks)]})
    conversation = TerminalChat(
        ChatOptions("", None, None, None, None), Console(), Console(file=(shown := io.StringIO()))
    )
    for _ in range(2):
        conversation.warn_of_workers()
    assert shown.getvalue() == "laptop is fetching.\nwarning: laptop cannot draft: x.\n"


def serving(monkeypatch, *looks):
    """Returns the URLs that were asked. None is a server that does not answer; after the last look comes Ctrl-C."""
    asked, rest = [], list(looks)

    def fetch(url, headers=None):
        asked.append(url)
        if not rest:
            raise KeyboardInterrupt
        if (facts := rest.pop(0)) is None:
            raise UserError("nobody there")
        return facts

    monkeypatch.setattr(pool_table, "fetch", fetch)
    monkeypatch.setattr(status_watch, "PERIOD_S", 0)
    return asked


@pytest.mark.parametrize(
    ("cluster", "server", "shown"),
    [
        (None, AWAY, "laptop"),
        ("stopped", AWAY, "laptop"),
        ("stopped", None, "c (local)"),
        ("failed", AWAY, "c (local)"),
    ],
)
def test_without_a_name_it_shows_the_server_unless_a_cluster_is_meant(monkeypatch, cluster, server, shown):
    def find(given):
        if cluster is None:
            raise control.NoClusterError
        return SimpleNamespace(record=lambda: record)

    record = {"name": "c", "backend": "local", "state": cluster, "replicas": {}, "healthy": False}
    asked = serving(monkeypatch, server, server)
    monkeypatch.setattr(control, "find", find)
    monkeypatch.setattr(control.ClusterControl, "status", lambda self: record)
    assert shown in CliRunner().invoke(app, ["status"]).stdout
    assert set(asked) <= {DEFAULT_URL}


def test_watching_prints_each_change_and_outlasts_a_restart(monkeypatch):
    serving(monkeypatch, JOINED, JOINED, None, AWAY)
    result = CliRunner().invoke(app, ["status", "--watch", "--json", "http://server"])
    looks = list(map(json.loads, result.stdout.splitlines()))
    assert (result.exit_code, looks) == (0, [JOINED, {"ready": False, "error": "nobody there"}, AWAY])


def test_top_points_to_it():
    with pytest.raises(UserError, match="dspark status --watch"):
        CliRunner().invoke(app, ["top"], catch_exceptions=False)


def test_replicas_of_one_server_with_different_weights_are_not_healthy():
    def facts(*digests):
        replicas = [{"ready": True, "url": "http://replica", "weights_digest": digest} for digest in digests]
        return {"ready": True, "url": "http://endpoint", "replicas": replicas}

    assert replica_status.is_healthy(facts("first", "first"))
    assert not replica_status.is_healthy(facts("first", "second"))
    assert "different weights" in replica_status.render(facts("first", "second"))


@pytest.mark.parametrize(("task", "kind"), [("embed", "an embedding model"), ("score", "a reranker")])
def test_status_names_the_kind_of_a_model_that_generates_nothing(task, kind):
    facts = {"task": task, "device": "cpu", "max_context": 512, "dimensions": 384, "pooling": "mean"}
    assert pool_table.render(facts).startswith(f"{kind} on cpu")
