"""A command whose usual temporary folders are all read-only uses /dev/shm, or names the remedy."""

import os
import tempfile

import pytest

from dspark.errors import UserError
from dspark.process import temporary_folder


@pytest.fixture
def read_only_root(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: [os.environ["TMPDIR"]])


def test_the_fallback_serves_this_process_and_its_children(read_only_root, monkeypatch, tmp_path):
    monkeypatch.setattr(temporary_folder, "FALLBACK", str(tmp_path))
    with temporary_folder.provided():
        assert tempfile.gettempdir() == os.environ["TMPDIR"] == str(tmp_path)


def test_without_any_folder_only_a_command_that_needs_one_fails(read_only_root, monkeypatch, tmp_path):
    monkeypatch.setattr(temporary_folder, "FALLBACK", str(tmp_path / "missing too"))
    with temporary_folder.provided():
        pass
    with pytest.raises(UserError, match="set TMPDIR"), temporary_folder.provided():
        tempfile.mkdtemp()
    with pytest.raises(FileNotFoundError), temporary_folder.provided():
        (tmp_path / "another file").read_bytes()
