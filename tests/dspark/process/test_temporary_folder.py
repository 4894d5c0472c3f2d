"""A command whose usual temporary folders are all read-only uses /dev/shm, or names the remedy."""

import os
import tempfile
from types import SimpleNamespace

import pytest

from dspark.app.instances import children
from dspark.errors import UserError
from dspark.process.files import temporary_folder


@pytest.fixture
def read_only_root(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: [os.environ["TMPDIR"]])


def test_the_fallback_serves_this_process_and_its_children(read_only_root, monkeypatch, tmp_path):
    monkeypatch.setattr(temporary_folder, "FALLBACK", str(tmp_path))
    with temporary_folder.ensure_available():
        assert tempfile.gettempdir() == os.environ["TMPDIR"] == str(tmp_path)


def test_without_any_folder_only_a_command_that_needs_one_fails(read_only_root, monkeypatch, tmp_path):
    monkeypatch.setattr(temporary_folder, "FALLBACK", str(tmp_path / "missing too"))
    with temporary_folder.ensure_available():
        pass
    with pytest.raises(UserError, match="set TMPDIR"), temporary_folder.ensure_available():
        tempfile.mkdtemp()
    with pytest.raises(FileNotFoundError), temporary_folder.ensure_available():
        (tmp_path / "another file").read_bytes()


@pytest.fixture
def full_disk(monkeypatch):
    if not os.path.exists("/dev/full"):
        pytest.skip("needs /dev/full")
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda dir: open("/dev/full", "wb"))  # noqa: SIM115


def test_a_full_fallback_is_named_instead_of_used(read_only_root, full_disk, monkeypatch, tmp_path):
    monkeypatch.setattr(temporary_folder, "FALLBACK", str(tmp_path))
    with pytest.raises(UserError, match=f"{tmp_path}: No space left.*set TMPDIR"), temporary_folder.ensure_available():
        tempfile.mkdtemp()


def test_a_background_server_that_cannot_write_its_log_gets_its_cause_named(full_disk, monkeypatch, tmp_path, capfd):
    server = SimpleNamespace(
        has_ended=True, describe_crash=lambda: None, process=SimpleNamespace(returncode=2), stop=lambda timeout_s: None
    )
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(children.handover, "start_child", lambda *arguments, **options: server)
    with pytest.raises(SystemExit):
        children.start_in_background([], {})
    said = capfd.readouterr().err
    assert "No space left" in said
    assert "XDG_STATE_HOME" in said
