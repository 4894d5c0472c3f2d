"""Values as people type them: they arrive unchanged, or are refused in one line before anything is loaded."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.serving import cores, groups


@pytest.fixture(autouse=True)
def undisturbed_process(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(cores, "prepare", lambda placement: None)
    monkeypatch.setattr("dspark.process.logs.configure", lambda *_: None)


@pytest.fixture
def workers(monkeypatch):
    """The place and the settings of each worker that a command would run."""
    started = []
    monkeypatch.setattr(
        groups, "run_worker", lambda place, options, secret, settings: started.append((place, settings))
    )
    return started


def dspark(*words):
    return CliRunner().invoke(cli.app, words, catch_exceptions=False)


def test_a_worker_takes_the_address_of_its_drafter_as_serve_does(workers):
    dspark("worker", "--drafter", "https://huggingface.co/org/Tiny")
    assert [settings.drafter for _, settings in workers] == [Path("org/Tiny")]
