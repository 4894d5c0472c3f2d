"""A worker or a rank that restarts after `dspark pull --update` must open its parent's files."""

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.serving import cores, local_worker
from tests.hub.local_hub import COMMIT, hub  # noqa: F401 (a fixture)


@pytest.mark.system
def test_a_local_worker_gets_snapshots_instead_of_names(hub, packed_pair, monkeypatch):  # noqa: F811
    words = []

    def record_arguments(arguments, **_):
        words.extend(arguments)
        raise typer.Exit

    hub.files = {file.name: file.read_bytes() for file in packed_pair.target.iterdir()}
    monkeypatch.setattr(local_worker, "LocalWorker", record_arguments)
    monkeypatch.setattr(cores, "prepare", lambda chosen: None)
    monkeypatch.setattr("dspark.app.options.settings.Logs.start", lambda *_: None)
    serve = ["serve", "org/Large", "--drafter=org/Small", "--port=0", "--join-listen=off"]
    CliRunner().invoke(cli.app, serve, catch_exceptions=False)
    assert words[words.index("--target") + 1].endswith(f"Large/snapshots/{COMMIT}")
    assert words[words.index("--drafter") + 1].endswith(f"Small/snapshots/{COMMIT}")
