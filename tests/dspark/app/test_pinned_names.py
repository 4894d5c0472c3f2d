"""A worker or a rank that restarts after `dspark pull --update` must open its parent's files."""

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.serving import cores, local_worker, pinned_names
from dspark.hub import hub as hub_models
from dspark.models.files import kept_files
from dspark.targets.source import open_target
from tests.dspark.hub.local_hub import COMMIT, hub  # noqa: F401 (a fixture)


@pytest.mark.system
def test_a_local_worker_gets_snapshots_instead_of_names(hub, packed_pair, monkeypatch):  # noqa: F811
    words = []

    def record_arguments(arguments, **_):
        words.extend(arguments)
        raise typer.Exit

    hub.files = {file.name: file.read_bytes() for file in packed_pair.target.iterdir()}
    monkeypatch.setattr(local_worker, "LocalWorker", record_arguments)
    monkeypatch.setattr(cores, "prepare", lambda chosen: None)
    monkeypatch.setattr("dspark.startup.settings.LogOptions.start", lambda *_: None)
    serve = ["serve", "org/Large", "--drafter=org/Small", "--port=0", "--join-listen=off"]
    CliRunner().invoke(cli.app, serve, catch_exceptions=False)
    assert words[words.index("--target") + 1].endswith(f"Large/snapshots/{COMMIT}")
    assert words[words.index("--drafter") + 1].endswith(f"Small/snapshots/{COMMIT}")


def test_an_mtp_head_keeps_its_models_name_only_until_an_update(hub, packed_pair):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in packed_pair.target.iterdir()}
    arguments = ["--drafter", "mtp:org/Large"]
    with kept_files.keeping():
        first_snapshot = open_target("org/Large").path
        assert pinned_names.locate_models(arguments) == arguments
        hub.commit = "d" * 40
        update = hub_models.stage_update("org/Large")
        listing = update.listed
        update.download()
        update.activate(listing)
        assert pinned_names.locate_models(arguments) == ["--drafter", f"mtp:{first_snapshot}"]
