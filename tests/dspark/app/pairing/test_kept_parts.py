"""A guest that offers to compute is first asked to draft. That drafter must not cost it its part of the model."""

import itertools
import os
import shutil
import socket
from contextlib import closing
from copy import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from dspark import __version__
from dspark.app.pairing import joined, task_cache, task_runner
from dspark.app.pairing.compute import control, service
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.guest import Connected, Disconnected
from dspark.app.pairing.task_cache import GIB
from dspark.startup.settings import ModelOptions
from dspark_proto.join.messages import COMPUTE, Status
from tests.proto.join_tasks import file, heard

FILE_BYTES = 1 << 16
CONTENTS = {name: name.encode().ljust(FILE_BYTES) for name in ("part", "drafter", "other drafter")}
TASKS = {name: heard(file("model.safetensors", content)) for name, content in CONTENTS.items()}


class Guest:
    """The downloads of a `dspark join` whose `limit`, the cache or the disk, has room for `file_count` files."""

    def __init__(self, monkeypatch, tmp_path, limit, file_count, *, compute=True):
        self.fetched = []
        room_bytes = (file_count + 0.5) * FILE_BYTES
        monkeypatch.setattr(task_cache, "assets_folder", lambda name: tmp_path)
        monkeypatch.setattr(task_runner, "LocalWorker", mock.Mock())

        def measure_disk(path):
            used_bytes = sum(one.stat().st_blocks * 512 for one in tmp_path.rglob("*.safetensors"))
            return SimpleNamespace(
                free=task_cache._RESERVED_BYTES + (room_bytes if limit == "disk" else GIB) - used_bytes
            )

        monkeypatch.setattr(shutil, "disk_usage", measure_disk)
        cache_gib = room_bytes / GIB if limit == "cache" else 1
        with (
            mock.patch.object(joined, "JoinClient", side_effect=InterruptedError) as client,
            pytest.raises(InterruptedError),
        ):
            joined.run(None, None, None, ModelOptions(), cache_gib, {}, compute=compute)
        self._cache = client.call_args.args[2]

    def _open_stream(self, service_name, digest, offset):
        name = next(name for name, task in TASKS.items() if task.target_files[0].pieces[0].digest == digest)
        self.fetched.append(name)
        own, far = socket.socketpair()
        with far:
            far.sendall(CONTENTS[name])
        return own

    def compute(self):
        channel = mock.Mock(wait=lambda timeout_s: False)
        with closing(service._Downloads(self._cache, self._open_stream)) as downloads:
            downloads.fetch(TASKS["part"], channel)
        assert isinstance(channel.send.call_args.args[0], control.Fetched)
        for lock in self._cache.root.glob("*/lock"):
            os.utime(lock, (0, 0))  # whatever follows is more recent, also on a coarse clock

    def draft(self, name="drafter", **changes):
        """Return the status at which the drafter comes to rest."""
        task = TASKS[name].model_copy(update=changes)
        host = Connected("desktop", HostAddress("127.0.0.1"))
        runner = task_runner.DraftTaskRunner(task, ModelOptions(), self._cache, self._open_stream, host)
        with closing(runner.run()) as statuses:
            return next(status for status in statuses if status.phase in ("failed", "ready"))


@pytest.mark.parametrize(("limit", "remedy"), [("cache", "--cache-gib"), ("disk", "free some disk space")])
def test_a_drafter_that_does_not_fit_beside_the_part_is_refused(monkeypatch, tmp_path, limit, remedy):
    guest = Guest(monkeypatch, tmp_path, limit, file_count=1)
    guest.compute()
    status = guest.draft()
    guest.compute()
    assert guest.fetched == ["part"]
    assert remedy in status.reason


@pytest.mark.parametrize("limit", ["cache", "disk"])
def test_a_drafter_evicts_a_more_recent_drafter_before_the_part(monkeypatch, tmp_path, limit):
    guest = Guest(monkeypatch, tmp_path, limit, file_count=2)
    guest.compute()
    assert guest.draft("other drafter", target="another model").phase == "ready"
    for lock in tmp_path.glob("*/lock"):
        os.utime(lock, (0, lock.stat().st_mtime / 2))  # into the past, in the same order
    assert guest.draft().phase == "ready"
    guest.compute()
    assert guest.fetched == ["part", "other drafter", "drafter"]


@pytest.mark.parametrize(("compute", "changes"), [(False, {}), (True, {"target": "another model"})])
def test_a_part_gives_way_without_the_offer_to_compute_and_for_another_model(monkeypatch, tmp_path, compute, changes):
    guest = Guest(monkeypatch, tmp_path, "cache", file_count=1, compute=compute)
    guest.compute()
    assert guest.draft(**changes).phase == "ready"
    assert len(list(tmp_path.iterdir())) == 1


@pytest.fixture
def client(monkeypatch):
    """A `dspark join --compute` with a clock that the test sets, whose drafter fails while its part is spared."""
    cache = SimpleNamespace(protects_parts=True)

    def make_runner(task, *_, **__):
        def run():
            yield from itertools.repeat(Status(task=task.number, phase="failed" if cache.protects_parts else "ready"))

        return mock.Mock(task=task, run=run)

    monkeypatch.setattr(joined, "DraftTaskRunner", make_runner)
    monkeypatch.setattr(joined, "PairingGuest", mock.Mock())
    monkeypatch.setattr(joined, "time", mock.Mock())
    monkeypatch.setattr(service, "ComputeService", mock.Mock())
    made = joined.JoinClient(mock.Mock(), ModelOptions(), cache, compute=True)
    made._compute.is_negotiating = False
    made._compute.is_rank_running = False
    return made


def find_phase(client, now_s, *events):
    joined.time.monotonic.return_value = now_s
    for event in events:
        client._events.put(event)
    client.step()
    return client.status.phase


HOST = Connected("desktop", HostAddress("127.0.0.1"), release=__version__)


def test_a_part_gives_way_once_the_connected_server_has_not_wanted_it_for_a_while(client):
    assert find_phase(client, 0, HOST, TASKS["drafter"]) == "failed"
    assert find_phase(client, 1000, Disconnected("desktop", "it was stopped")) == "failed"
    assert find_phase(client, 2000, HOST) == "failed"
    client._compute.is_negotiating = True
    assert find_phase(client, 3000) == "failed"
    client._compute.is_negotiating = False
    assert find_phase(client, 3000 + task_cache.PROTECT_PART_S - 1) == "failed"
    assert find_phase(client, 3000 + task_cache.PROTECT_PART_S) == "ready"


@pytest.mark.parametrize("obstacle", [{"release": "0.8.0"}, {"denied_services": (COMPUTE,)}])
def test_a_part_gives_way_at_once_if_the_guest_may_not_compute(client, obstacle):
    assert find_phase(client, 0, replace(HOST, **obstacle), TASKS["drafter"]) == "ready"
