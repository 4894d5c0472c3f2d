"""A pairing over time: other servers, lost keys, missing folders, new codes and other releases."""

import json
import logging
import socket
from contextlib import closing

import pytest

from dspark import __version__
from dspark.app.commands.pairing import _choose_host
from dspark.app.pairing.joined import JoinClient
from dspark.app.pairing.network import codes, guest, invitation_requests, ports
from dspark.app.pairing.network.guest import Connected, Disconnected
from dspark.app.pairing.network.host import PairingHost
from dspark.app.pairing.network.store import PairingStore, fingerprint
from dspark.app.pairing.task_cache import TaskCache
from dspark.errors import UserError
from dspark.startup.settings import ModelOptions
from dspark_proto.join import pairing
from dspark_proto.join.messages import MEMORY
from dspark_proto.join.task import Task, TaskFile
from tests.dspark.app.pairing.conftest import echo, free_place, listens, run_pairings, says_back
from tests.support.processes import wait_until


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr("dspark.app.pairing.network.host.POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(guest, "POLL_INTERVAL_S", 0.05)


def test_a_host_that_stops_does_not_say_that_its_guest_did(machines, caplog):
    caplog.set_level(logging.INFO)
    host, joiner = machines.paired()
    host.close()
    assert joiner.next(Disconnected).reason == "dspark was stopped there"
    assert "is away" not in caplog.text


def test_a_guest_before_0_9_is_refused_with_the_remedy(machines, monkeypatch):
    host, joiner = machines.paired()
    joiner.guest.close()
    monkeypatch.setattr("dspark.app.pairing.network.link.__version__", "0.8.0")
    machines.join()
    wait_until(lambda: host.guests[0].disconnect_reason == "it has dspark 0.8.0: install 0.9 or later there")
    assert host.guests[0].address is None


def test_a_given_port_excludes_the_same_users_other_servers(machines):
    _, joiner = machines.paired()
    joiner.guest.close()
    named = free_place()
    joiner = machines.join(place=named)
    assert isinstance(joiner.next((Connected, Disconnected)), Disconnected)
    with closing(PairingHost(machines.first, named, {})):
        assert joiner.next(Connected).address == named


def test_a_second_server_takes_a_port_only_after_it_has_been_free_for_a_while(machines, monkeypatch):
    machines.first.add("guest", b"1" * 32, "laptop")
    monkeypatch.setattr(ports, "TAKEOVER_DELAY_S", 3600)
    with socket.create_server(machines.place):
        port = machines.host(waits_for_port=True)._server._port
    results, retry = [], port.retry
    monkeypatch.setattr(ports.LinkPort, "retry", lambda _: retry() or results.append(port.is_open))
    wait_until(lambda: len(results) > 1 or any(results))
    assert not any(results)
    monkeypatch.setattr(ports, "TAKEOVER_DELAY_S", 0)
    wait_until(lambda: port.is_open)


@pytest.mark.parametrize("side", ["first", "second"])
@pytest.mark.parametrize("leaves_mount_point", [False, True])
def test_a_missing_folder_suspends_the_link_and_revokes_nothing(machines, side, leaves_mount_point):
    host, joiner = machines.paired()
    folder = getattr(machines, side).folder
    moved = folder.rename(folder.with_name("moved"))
    if leaves_mount_point:
        folder.mkdir(0o700, exist_ok=True)
    joiner.next(Disconnected)
    wait_until(lambda: host.guests[0].address is None)
    moved.rename(folder)
    joiner.next(Connected)


def test_after_a_lost_key_join_needs_no_name_and_revoking_names_the_other_entry(machines, monkeypatch, capsys):
    for home in ("lost", "new"):
        machines.first = PairingStore(machines.folder / home)
        host, joiner = machines.paired()
        joiner.guest.close()
        host.close()
    machines.host()
    old, new = machines.second.pairings()
    hosts, _ = _choose_host(machines.second, "", lends=False)
    assert machines.join(hosts).next(Connected).name == new.name == f"{old.name}-2"
    with pytest.raises(UserError, match=r"last seen .* name the one to lend to"):
        _choose_host(machines.second, "", lends=True)
    _choose_host(machines.second, old.name, lends=False)
    assert f"join {new.name}" in "".join(capsys.readouterr())

    monkeypatch.setattr(guest, "REVOKE_TIMEOUT_S", 0.1)
    assert "could not be told" in run_pairings(machines.second, "--revoke", fingerprint(old.public_key)).output
    assert [one.name for one in machines.second.pairings()] == [new.name]


def test_revoking_a_name_leaves_none_of_its_keys_paired(tmp_path):
    store = PairingStore(tmp_path)
    names = ["laptop", "laptop", "laptop", "node-1", "node-2"]
    old, middle, new, *_ = (store.add("guest", bytes([number]) * 32, name) for number, name in enumerate(names))
    refusal = str(run_pairings(store, "--revoke", middle.name).exception)
    assert all(f"--revoke {fingerprint(one.public_key)}" in refusal for one in (old, middle, new))
    assert len(store.pairings()) == 5
    assert run_pairings(store, "--revoke", fingerprint(middle.public_key)).output.count("is revoked") == 1
    assert "laptop-3 is revoked" in run_pairings(store, "--revoke", "laptop").output
    assert run_pairings(store, "--revoke", "node-1").exit_code == 0
    assert [one.name for one in store.pairings()] == ["node-2"]


def test_revoking_on_a_guest_that_is_not_joined_reaches_the_host(machines, monkeypatch):
    monkeypatch.setattr(guest, "REVOKE_TIMEOUT_S", 60)
    _, joiner = machines.paired()
    joiner.guest.close()
    assert "could not" not in run_pairings(machines.second, "--revoke", machines.second.pairings()[0].name).output
    wait_until(machines.are_unpaired)
    wait_until(lambda: not listens(*machines.place))


def test_a_running_server_gives_a_new_code_after_one_has_expired(machines, monkeypatch):
    arguments = "--invite", "--join-port", str(machines.place.port)
    monkeypatch.setattr(invitation_requests, "ANSWER_TIMEOUT_S", 0)
    assert "start `dspark serve --invite`" in str(run_pairings(machines.first, *arguments).exception)
    monkeypatch.setattr(invitation_requests, "ANSWER_TIMEOUT_S", 60)
    machines.host(invite=True)
    with monkeypatch.context() as patched:
        patched.setattr(pairing, "LIFE_S", 0)
        wait_until(lambda: not listens(*machines.place))
    with socket.create_server((machines.place.host, machines.place.invitation_port)):
        assert "end the program" in str(run_pairings(machines.first, *arguments).exception)
    assert "On the other machine" in run_pairings(machines.first, *arguments).output
    _, code = codes.parse_host_and_code(json.loads(run_pairings(machines.first, *arguments, "--json").stdout)["code"])
    assert machines.join(code).next(Connected).is_new
    assert not list(machines.first.folder.glob("invitation*"))


def test_a_task_of_a_later_release_fails_and_lending_goes_on(machines):
    host = machines.host(invite=True)
    with closing(JoinClient(machines.second, ModelOptions(), TaskCache(1), {MEMORY: echo})) as client:
        client.guest.start(host.code, machines.place)
        wait_until(lambda: host.guests and host.guests[0].services)
        assert machines.first.pairings()[0].release == __version__
        with host.open(host.guests[0].key, MEMORY) as lent:
            unknown = TaskFile.model_construct(name="novel.json", size=0, pieces=())
            host.set_task(Task.model_construct(number=7, target="model", target_files=(unknown,)))
            wait_until(lambda: client.step() or client.status.phase == host.guests[0].status.phase == "failed")
            assert "install the same release" in host.guests[0].status.reason
            assert says_back(lent)
