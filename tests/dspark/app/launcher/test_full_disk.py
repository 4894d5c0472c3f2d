"""A state folder on a disk that takes no new bytes."""

import errno
from pathlib import Path

import pytest

from dspark.app.launcher import state
from dspark.app.launcher.control import ClusterControl
from dspark.errors import UserError

pytestmark = pytest.mark.system


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with (folder := state.ClusterFolder("mine")).claim():
        yield folder


def fill(monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_text", full)


def test_a_launch_names_folder_and_remedy(folder, monkeypatch):
    fill(monkeypatch)
    with pytest.raises(UserError, match=r"mine: .*XDG_STATE_HOME"):
        folder.write(state="starting")


def test_status_stays_true_or_says_that_it_cannot_know_and_stop_works(folder, monkeypatch):
    folder.write(state="starting")
    fill(monkeypatch)
    folder.write(state="running", why="x" * 1000)
    assert ClusterControl(folder).status()["state"] == "running"
    with pytest.raises(UserError, match="No space left"):
        folder.write(state="running", why="x" * 2 * state.RECORD_PADDING_BYTES)
    assert [ClusterControl(folder).status()[key] for key in ("state", "healthy")] == ["unknown", False]
    folder.write(state="running")
    assert ClusterControl(folder).status()["healthy"]
    folder.ask("stop")
    assert len(folder.take_requests()) == 1
    with pytest.raises(UserError, match="No space left"):
        folder.ask("restart", "pool")
