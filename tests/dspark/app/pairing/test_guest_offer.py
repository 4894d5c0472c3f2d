"""What a guest offers, and how it leaves. The negotiation is real, and only the guest's process is a stand-in."""

import shutil
import socket
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest

from dspark.app.pairing import joined, task_cache
from dspark.app.pairing.compute import control, offers, probes, service
from dspark.app.pairing.compute.negotiation import GuestNegotiation
from dspark.app.pairing.compute.probes import LinkSpeed, MachineSpeed
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.task_cache import GIB, TaskCache
from dspark.startup.settings import ModelOptions
from tests.support.processes import wait_until


class FakeProcesses:
    is_computing = False

    def check(self):
        pass

    def close(self):
        self.is_computing = False


@pytest.fixture
def negotiate(monkeypatch, tmp_path):
    """Return a function that connects a `GuestNegotiation` to a guest's service, on a machine with 8 GiB free."""
    monkeypatch.setattr(task_cache, "assets_folder", lambda name: tmp_path / name)
    monkeypatch.setattr(service, "RankProcesses", FakeProcesses)
    monkeypatch.setattr(service, "POLL_INTERVAL_S", 0.005)
    monkeypatch.setattr(service.memory, "free_memory", lambda device: 8 * GIB)
    monkeypatch.setattr(probes, "measure_speed", lambda threads: SimpleNamespace(weights_per_s=1, products_per_s=1))
    monkeypatch.setattr(probes, "answer_link_probe", lambda connection: None)

    def connect(**settings):
        with socket.create_server(("127.0.0.1", 0)) as free_port:
            address = HostAddress("127.0.0.1", free_port.getsockname()[1] - 2)
        host = SimpleNamespace(name="desktop", address=address)
        guest = service.ComputeService(ModelOptions(threads=1), TaskCache(3), None, lambda: host, **settings)
        stack.callback(guest.close)
        guests = mock.Mock()
        guests.host.address = address
        guests.host.open = lambda key, name: guest.connect(None)
        negotiation = GuestNegotiation(guests, mock.Mock(address="127.0.0.1"), stops_drafting=False)
        stack.callback(negotiation.close, "the test has ended")
        negotiation.connect()
        return guest, negotiation

    with ExitStack() as stack:
        yield connect


@pytest.mark.parametrize(("memory_gib", "offered_gib"), [(2, 2), (9, 8)])
def test_the_offer_has_the_memory_limit_and_the_disk_space(negotiate, memory_gib, offered_gib):
    _, negotiation = negotiate(memory_gib=memory_gib)
    offer = negotiation.offer
    assert offer.free_bytes == offered_gib * GIB
    machine = offers.read_offer("guest", b"", offer, LinkSpeed(1e-3, 1e8), MachineSpeed(1, 1))
    assert machine.is_memory_capped == (memory_gib < 8)
    assert offer.cache_bytes == 3 * GIB
    assert offer.disk_bytes == min(3 * GIB, offer.free_disk_bytes)


@pytest.mark.parametrize("is_in_group", [True, False])
def test_the_link_outlasts_an_outage_during_a_download_only_while_the_guest_computes(monkeypatch, is_in_group):
    monkeypatch.setattr(control, "ControlChannel", mock.Mock())
    monkeypatch.setattr("dspark.app.pairing.compute.negotiation.encode", lambda task: b"")
    monkeypatch.setattr(GuestNegotiation, "_listen", mock.MagicMock())
    guests = mock.Mock()
    negotiation = GuestNegotiation(guests, mock.Mock(key=b"laptop"), stops_drafting=False)
    negotiation._port = negotiation._tls_context = None
    negotiation.start(None)
    task = mock.Mock(number=1)
    negotiation.assign(task, is_in_group=True)
    negotiation.assign(task, is_in_group=is_in_group)  # its group may have been lost meanwhile
    guests.host.set_computing.assert_called_with(b"laptop", is_in_group)


def test_folders_count_as_free_disk_space_unless_a_process_uses_them(monkeypatch, tmp_path):
    monkeypatch.setattr(task_cache, "assets_folder", lambda name: tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=2 * GIB))
    cache = TaskCache(float("inf"))
    empty_bytes = cache.measure_space().free_bytes
    assert GIB < empty_bytes < 2 * GIB - task_cache.MIN_FREE_BYTES
    with cache.lock_folder(mock.Mock(size=GIB, files=list)) as folder:
        (folder / "piece").write_bytes(b"x" * 65536)
        assert cache.measure_space().free_bytes == empty_bytes
    assert cache.measure_space().free_bytes == empty_bytes + 65536


def test_a_guest_computes_on_until_the_host_has_taken_its_caches(negotiate):
    guest, negotiation = negotiate()
    guest._processes.is_computing = True
    negotiation.allows_hand_over = True
    assert negotiation.leaves_at_s is None

    departure = guest.leave()
    assert 0 < next(departure) < service.HAND_OVER_S
    wait_until(lambda: negotiation.leaves_at_s is not None)
    negotiation.check()
    assert next(departure)
    with pytest.raises(OSError, match="was stopped"):
        guest.connect(None)

    negotiation.stop("its caches have been taken over")
    assert 0 not in list(departure)


def test_a_guest_whose_caches_nobody_wants_leaves_at_once(negotiate):
    guest, negotiation = negotiate()
    guest._processes.is_computing = True
    reasons = []
    negotiation.call_on_stop(reasons.append)
    assert 0 not in list(guest.leave())
    wait_until(lambda: reasons)
    assert reasons == [control.GUEST_LEAVES]


def test_a_guest_waits_for_a_bounded_time_and_only_if_it_computes(negotiate, monkeypatch):
    monkeypatch.setattr(service, "HAND_OVER_S", 0.02)
    guest, negotiation = negotiate()
    negotiation.allows_hand_over = True
    assert list(guest.leave()) == []
    guest._processes.is_computing = True
    assert list(guest.leave())[-1] == 0


@pytest.mark.parametrize("interruption", [KeyboardInterrupt(), SystemExit(143)])
def test_a_signal_starts_the_departure_and_ctrl_c_ends_it(monkeypatch, capsys, interruption):
    def leave():
        yield 59.0
        raise KeyboardInterrupt

    def interrupt(client):
        client._host = SimpleNamespace(name="desktop")
        raise interruption

    compute = mock.Mock(leave=leave)
    monkeypatch.setattr(service, "ComputeService", lambda *arguments: compute)
    monkeypatch.setattr(joined, "PairingGuest", mock.Mock())
    monkeypatch.setattr(joined.JoinClient, "step", interrupt)
    with pytest.raises(KeyboardInterrupt):
        joined.run(mock.Mock(), [], None, ModelOptions(), 1, {}, compute=True)
    assert "handing the cached chats over to desktop" in "".join(capsys.readouterr())
    compute.close.assert_called_once()
