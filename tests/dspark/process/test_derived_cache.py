"""A damaged or stale entry of the derived cache is only a miss, and eviction removes only dspark's own files."""

import os

import pytest

from dspark.process.files import derived_cache


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path))
    derived_cache.store("first", b"key", b"data")
    return tmp_path


def test_only_the_same_kind_key_and_version_hit(folder, monkeypatch):
    assert derived_cache.load("first", b"key") == b"data"
    assert derived_cache.load("second", b"key") is None
    assert derived_cache.load("first", b"other key") is None
    monkeypatch.setattr(derived_cache, "__version__", "99")
    assert derived_cache.load("first", b"key") is None


def test_any_changed_or_missing_byte_is_a_miss(folder):
    (entry,) = folder.iterdir()
    content = entry.read_bytes()
    for index, byte in enumerate(content):
        for damaged in content[:index], content[:index] + bytes([byte ^ 1]) + content[index + 1 :]:
            entry.write_bytes(damaged)
            assert derived_cache.load("first", b"key") is None


def test_a_renamed_entry_is_a_miss(folder):
    (entry,) = folder.iterdir()
    entry.rename(folder / entry.name.replace("first", "second"))
    assert derived_cache.load("second", b"key") is None


def test_a_folder_that_cannot_be_written_is_no_error(folder, monkeypatch):
    (file,) = folder.iterdir()
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(file))
    derived_cache.store("first", b"key", b"data")
    assert derived_cache.load("first", b"key") is None


@pytest.mark.parametrize(("limit", "value"), [("MAX_ENTRIES", 2), ("MAX_TOTAL_BYTES", 100)])
def test_the_least_recently_used_entry_is_evicted_and_no_other_file(folder, monkeypatch, limit, value):
    monkeypatch.setattr(derived_cache, limit, value)
    derived_cache.store("second", b"key", b"data")
    (folder / f"sha256-{'0' * 64}").write_text("a file of the user's")
    for path in folder.iterdir():
        os.utime(path, (1, 1))
    derived_cache.load("first", b"key")
    derived_cache.store("third", b"key", b"data")
    assert {path.name.partition("-")[0] for path in folder.iterdir()} == {"first", "third", "sha256"}
