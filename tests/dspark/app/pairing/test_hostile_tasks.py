"""A host's word names no path and no unbounded download, and the guest's cache keeps its bound."""

import json
import os
import shutil
import socket
from collections import namedtuple
from contextlib import closing

import pytest
from huggingface_hub import constants

from dspark.app.pairing import fetching, task_cache, task_runner
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.guest import Connected
from dspark.app.pairing.task_cache import GIB, TaskCache
from dspark.startup.settings import ModelOptions
from tests.proto.join_tasks import CONTENT, file, heard, piece

HOST = Connected("first", HostAddress("127.0.0.1"))
INDEX = "model.safetensors.index.json"


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(tmp_path))
    monkeypatch.setattr(fetching, "POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr(task_runner, "LocalWorker", lambda *_, **__: pytest.fail("a worker was started"))


def failure(task, content=CONTENT, gib=1):
    """The reason, and how often the host was asked, which answers with this content."""
    asked = []

    def open_stream(*request):
        asked.append(request)
        own, far = socket.socketpair()
        with far:
            far.sendall(content)
        return own

    with closing(task_runner.DraftTaskRunner(task, ModelOptions(), TaskCache(gib), open_stream, HOST).run()) as steps:
        return next(status.reason for status in steps if status.phase == "failed"), len(asked)


@pytest.mark.parametrize("shard", ["../../other/model.safetensors", "/etc/passwd", "org/name"])
def test_an_index_leads_nowhere_else(shard):
    index = json.dumps({"weight_map": {"a": shard}}).encode()
    assert failure(heard(file(INDEX, index)), index) == (f"its {INDEX} names a file that is not beside it", 1)


def test_wrong_or_endless_bytes_enter_no_file(tmp_path):
    reason, asked = failure(heard(file()), b"y" * 8000)
    assert ("wrong digest" in reason, asked) == (True, 2)
    assert {path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == {b"", bytes(4096)}


def test_what_the_cache_or_the_disk_cannot_hold_is_not_fetched(monkeypatch):
    large = heard(file(size=1 << 40, pieces=[piece(n << 24, 1 << 24) for n in range(65)]))
    assert failure(large) == ("its files take 1.02 GiB: give `dspark join` more than --cache-gib 1", 0)
    assert "this release lacks" in failure(heard(file(), form="later"))[0]
    monkeypatch.setattr(shutil, "disk_usage", lambda path: namedtuple("Usage", "free")(task_cache.MIN_FREE_BYTES))
    reason, asked = failure(heard(file()))
    assert ("MB are free" in reason, asked) == (True, 0)
    monkeypatch.setattr(task_cache, "_supports_sparse_files", lambda folder: False)
    assert "does not support sparse files" in failure(heard(file(size=1 << 40)))[0]


@pytest.mark.parametrize("bound", ["bytes", "count"])
def test_the_longest_unused_models_make_room_but_none_in_use(bound, monkeypatch):
    monkeypatch.setattr(task_cache, "MAX_FOLDERS", 3 if bound == "count" else 16)
    cache, folders = TaskCache(3 * 4096 / GIB if bound == "bytes" else 1), {}
    with cache.lock_folder(heard(file("used.gguf"))) as used, cache.lock_folder(heard(file("used.gguf"))) as twin:
        assert used != twin
    with cache.lock_folder(heard(file("used.gguf"))) as used:
        for second, name in enumerate("abac"):
            with cache.lock_folder(heard(file(f"{name}.gguf"))) as folders[name]:
                os.utime(folders[name] / "lock", (0, 2**31 + second))
        assert set(cache.root.iterdir()) == {used, folders["a"], folders["c"]}


def test_what_a_worker_quotes_of_the_hosts_files_steers_no_terminal(capsys):
    task_runner.DraftTaskRunner(heard(file()), ModelOptions(), TaskCache(1), None, HOST)._print_worker_line(
        "[worker] the tensor \x1b]0;a\x07 is empty"
    )
    assert capsys.readouterr().out == "[worker] the tensor ␛]0;a␇ is empty\n"
