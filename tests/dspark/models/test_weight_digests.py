"""Weights that must be equal are compared by every byte, and only the first start with a file reads it for that."""

import json
import os
import shutil

import pytest
import xxhash

from dspark import system
from dspark.app.serving import endpoints
from dspark.errors import UserError
from dspark.models.files import file_cache
from dspark.models.files.weight_digests import END_BYTES, digest_weights, file_digest
from dspark.models.files.weight_files import INDEX, TOWER_PREFIX
from dspark.process.files import derived_cache
from dspark.startup.settings import HttpOptions
from dspark.targets.source import DirectorySource, GgufSource
from dspark_spark.requests.defaults import SamplingDefaults


def write(file, middle):
    """Write a file whose ends are always the same, with a constant time of modification."""
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(bytes(END_BYTES) + middle + bytes(END_BYTES))
    os.utime(file, (1, 1))
    return file


@pytest.fixture(autouse=True)
def cache_folder(tmp_path, monkeypatch):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def count_read_bytes(monkeypatch):
    """A function that digests files as a new process would, and returns how many bytes that has read."""
    read_at = system.read_at

    def count(paths):
        chunks = []
        monkeypatch.setattr(system, "read_at", lambda *place: chunks.append(read_at(*place)) or chunks[-1])
        monkeypatch.setattr(file_cache, "_in_memory", {})
        digest_weights(paths)
        return sum(map(len, chunks))

    return count


@pytest.mark.parametrize(
    ("open_source", "names"),
    [
        (lambda folder: GgufSource("m", folder / "m.gguf"), ["m.gguf"]),
        (
            lambda folder: GgufSource("m", folder / "m-00001-of-00002.gguf"),
            ["m-00001-of-00002.gguf", "m-00002-of-00002.gguf"],
        ),
        (lambda folder: DirectorySource("m", folder), ["a.safetensors", "b.safetensors"]),
    ],
    ids=["gguf", "split gguf", "safetensors"],
)
def test_a_byte_in_the_middle_of_any_file_changes_the_digest_but_not_the_handshake(tmp_path, open_source, names):
    for name in names:
        write(tmp_path / "original" / name, b"a")
    original = open_source(tmp_path / "original")
    copy = open_source(shutil.copytree(tmp_path / "original", tmp_path / "copy"))
    for name in names:
        assert copy.weights_digest() == original.weights_digest()
        write(tmp_path / "copy" / name, b"b")
        assert copy.weights_digest() != original.weights_digest()
        assert copy.identity() == original.identity()
        write(tmp_path / "copy" / name, b"a")


def test_machines_agree_whether_or_not_they_have_the_vision_tower(tmp_path):
    files = {"model.norm.weight": "text.safetensors", f"{TOWER_PREFIX}weight": "tower.safetensors"}
    (tmp_path / INDEX).write_text(json.dumps({"weight_map": files}))
    write(tmp_path / "text.safetensors", b"a")
    without_tower = DirectorySource("m", tmp_path).weights_digest()
    write(tmp_path / "tower.safetensors", b"b")
    assert DirectorySource("m", tmp_path).weights_digest() == without_tower


def test_a_later_start_reads_only_the_files_that_have_changed(tmp_path, count_read_bytes):
    files = [write(tmp_path / name, b"a") for name in "xy"]
    size_bytes = files[0].stat().st_size
    assert count_read_bytes(files) == 2 * size_bytes
    assert count_read_bytes(files) == 0
    write(files[1], b"b")
    assert count_read_bytes(files) == size_bytes


def test_a_damaged_entry_is_computed_again(tmp_path, count_read_bytes):
    files = [write(tmp_path / "file", b"a")]
    size_bytes = count_read_bytes(files)
    (entry,) = file_cache.folder().iterdir()
    entry.write_bytes(entry.read_bytes()[:-2])
    assert (count_read_bytes(files), count_read_bytes(files)) == (size_bytes, 0)


def test_without_a_writable_cache_a_process_reads_a_file_once(tmp_path, cache_folder, monkeypatch):
    cache_folder.write_text("no folder")
    files = [write(tmp_path / "file", b"a")]
    digest = digest_weights(files)
    monkeypatch.setattr(system, "read_at", pytest.fail)
    assert digest_weights(files) == digest


def test_nothing_is_cached_of_a_file_that_changes_while_it_is_read(tmp_path):
    file = write(tmp_path / "file", b"a")
    with file.open("rb") as opened:
        file_cache.cached("kind", [opened.fileno()], lambda: str(write(file, b"b")))
    assert not file_cache.folder().exists()


def test_the_digest_in_outlines_and_prefix_files_keeps_its_value_and_follows_an_overwrite(tmp_path):
    for middle in (b"a", b"b"):
        files = [write(tmp_path / "first", b"first"), write(tmp_path / "second", middle)]
        content = b"".join(file.read_bytes() for file in files)
        assert file_digest(files, whole=True) == f"digest-whole-files:{xxhash.xxh3_128_hexdigest(content)}"


def test_a_file_that_cannot_be_read_is_named(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(system, "read_at", fail)
    with pytest.raises(UserError, match=r"m\.gguf cannot be read \(Input/output error\)"):
        GgufSource("m", write(tmp_path / "m.gguf", b"a")).weights_digest()


def test_the_fingerprint_follows_the_weights_and_not_the_handshake():
    def fingerprint(weights_digest, target_identity):
        facts = {"weights_digest": weights_digest, "target_identity": target_identity}
        return endpoints.endpoint_settings(HttpOptions(), SamplingDefaults(), facts).current_fingerprint()

    assert fingerprint("a", "ends") == fingerprint("a", "whole files") != fingerprint("b", "ends")
