"""From a code to a pairing, and every way that must end without one."""

import socket
import stat
import threading
from contextlib import suppress

import pytest
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.pairing import inviting
from dspark.app.pairing.network import codes, ports
from dspark.app.pairing.network.addresses import HostAddress, parse_address
from dspark.app.pairing.network.guest import Connected, Disconnected
from dspark.app.pairing.network.store import PairingStore
from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE
from dspark.errors import UserError
from dspark.startup.settings import JoiningOptions
from dspark_proto.join import pairing
from dspark_proto.join.pairing import PairingCode
from tests.dspark.app.pairing.conftest import free_place, listens
from tests.dspark.app.pairing.relays import spoil_pairing
from tests.support.processes import wait_until


def wrong(code):
    return PairingCode(code.number, ("zebra" if code.words[0] != "zebra" else "wolf", code.words[1]))


def test_a_code_leaves_each_other_s_keys_and_later_starts_need_none(machines):
    first, joiner = machines.paired()
    (guest,), (known,) = machines.first.pairings(), machines.second.pairings()
    assert (guest.role, guest.public_key) == ("guest", machines.second.keys[0])
    assert (known.role, known.public_key) == ("host", machines.first.keys[0])
    assert {stat.S_IMODE(file.stat().st_mode) for file in machines.second.folder.iterdir()} == {0o600}

    first.close()
    assert "stopped" in joiner.next(Disconnected).reason
    first = machines.host()
    assert not joiner.next(Connected).is_new
    assert first.code is None
    assert not listens(machines.place.host, machines.place.invitation_port)

    joiner.guest.close()
    wait_until(lambda: first.guests[0].disconnect_reason == "dspark was stopped there")
    assert machines.join().next(Connected).address == machines.place


def test_a_used_code_pairs_nobody_else(machines):
    first = machines.host(invite=True)
    code = first.code
    machines.join(code).next(Connected)
    third = PairingStore(machines.folder / "third")
    assert "pairings --invite" in str(machines.join(code, store=third).next(UserError))
    assert (len(machines.first.pairings()), third.pairings()) == (1, [])


def test_a_wrong_code_costs_a_try_and_the_third_ends_the_invitation(machines):
    code = machines.host(invite=True).code
    said = [str(machines.join(wrong(code)).next(UserError)) for _ in range(3)]
    assert ["tries left: 2" in said[0], "tries left: 1" in said[1], "pairings --invite" in said[2]] == [True] * 3
    machines.join(code).next(UserError)
    assert machines.are_unpaired()
    wait_until(lambda: not listens(*machines.place))


def test_noise_and_silent_clients_cost_no_try(machines):
    first, address = machines.host(invite=True), (machines.place.host, machines.place.invitation_port)
    for noise in (b"GET / HTTP/1.1\r\n\r\n", b"\0\0", b"\2\0\1\xc1", b"\xff" * 5000, b""):
        with socket.create_connection(address) as client:
            client.sendall(noise)
            client.shutdown(socket.SHUT_WR)
            with suppress(ConnectionResetError):
                assert client.recv(99) == b""
    other = PairingCode(first.code.number + 1, first.code.words)
    assert "another number" in str(machines.join(other).next(UserError))
    with socket.create_connection(address):
        assert "tries left: 2" in str(machines.join(wrong(first.code)).next(UserError))
        machines.join(first.code).next(Connected)


def test_an_old_code_is_refused_and_the_ports_close(machines, monkeypatch):
    code = machines.host(invite=True).code
    monkeypatch.setattr(pairing, "LIFE_S", 0)
    machines.join(code).next(UserError)
    wait_until(
        lambda: not listens(*machines.place) and not listens(machines.place.host, machines.place.invitation_port)
    )
    assert machines.are_unpaired()


@pytest.mark.parametrize("changed", range(4))
def test_a_relay_that_changes_a_bit_ends_without_a_pairing(machines, monkeypatch, changed):
    monkeypatch.setattr(ports, "FIRST_CONNECT_TIMEOUT_S", 0.0)
    first, middle = machines.host(invite=True), free_place()
    listener = socket.create_server((middle.host, middle.invitation_port))
    passing = threading.Thread(
        target=spoil_pairing, args=(listener, (middle.host, machines.place.invitation_port), changed)
    )
    passing.start()
    assert (
        "dspark pairings --invite" in (said := str(machines.join(first.code, middle).next(UserError)))
        or "tries" in said
    )
    passing.join()
    assert machines.are_unpaired()


def test_a_guest_that_the_host_revokes_is_told_and_forgets(machines, monkeypatch):
    _, joiner = machines.paired()
    monkeypatch.setenv(FOLDER_VARIABLE, str(machines.first.folder))
    name = machines.first.pairings()[0].name
    assert f"{name}  joins this machine" in CliRunner().invoke(cli.app, ["pairings"]).output
    assert "is revoked" in CliRunner().invoke(cli.app, ["pairings", "--revoke", name]).output
    assert "has revoked the pairing" in str(joiner.next(UserError))
    assert machines.are_unpaired()
    wait_until(lambda: not listens(*machines.place))
    assert "(paired: none)" in str(CliRunner().invoke(cli.app, ["pairings", "--revoke", name]).exception)


def test_a_key_that_was_revoked_while_its_machine_was_away_is_refused(machines):
    first, joiner = machines.paired()
    joiner.guest.close()
    first.close()
    machines.first.revoke(machines.first.pairings()[0])
    first = machines.host(invite=True)
    assert "does not know this machine" in machines.join().next(Disconnected).reason
    assert first.guests == ()


def test_the_guest_can_revoke_too(machines):
    first, joiner = machines.paired()
    machines.second.revoke(machines.second.pairings()[0])
    assert "revoked on this machine" in str(joiner.next(UserError))
    wait_until(lambda: not first.guests and not listens(*machines.place))
    assert machines.are_unpaired()


def test_another_machine_at_the_host_s_address_gets_no_link(machines):
    first, joiner = machines.paired()
    joiner.guest.close()
    first.close()
    machines.first = PairingStore(machines.folder / "impostor")
    machines.first.add("guest", machines.second.keys[0], "second")
    impostor = machines.host()
    assert "does not answer" in machines.join().next(Disconnected).reason
    assert impostor.guests[0].address is None


def test_a_second_join_on_one_machine_ends_the_first(machines):
    _, earlier = machines.paired()
    machines.join().next(Connected)
    assert "run only one" in str(earlier.next(UserError))


def test_without_invitation_and_pairing_nothing_listens_or_is_written(machines, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(machines.first.folder))
    with inviting.hosting(JoiningOptions(join_listen=str(machines.place)), {}) as opened:
        assert opened is None
        assert not listens(*machines.place)
    assert not machines.first.folder.exists()


@pytest.mark.parametrize("offset", [0, 1])
def test_a_port_in_use_is_named(machines, monkeypatch, offset):
    monkeypatch.setenv(FOLDER_VARIABLE, str(machines.first.folder))
    hosting = inviting.hosting(JoiningOptions(True, str(machines.place)), {})
    taken = socket.create_server((machines.place.host, machines.place.port + offset))
    with taken, pytest.raises(UserError, match=r"--join-listen .* end the program"), hosting:
        pass
    assert not listens(*machines.place)


def test_a_damaged_or_copied_pairing_costs_only_itself(machines, caplog):
    store = machines.first
    one, two = store.add("guest", b"1" * 32, "laptop"), store.add("guest", b"2" * 32, "laptop")
    assert (one.name, two.name, store.add("guest", b"1" * 32, "laptop")) == ("laptop", "laptop-2", one)
    (store.folder / "guest-broken.json").write_text("{")
    (store.folder / "guest-copy.json").write_text(two.model_dump_json())
    store.revoke(two)
    assert store.pairings() == store.pairings() == [one]
    assert len(caplog.records) == 2


def test_a_folder_that_others_can_write_to_is_refused(machines):
    machines.first.add("guest", b"1" * 32, "laptop")
    machines.first.folder.chmod(0o777)
    with pytest.raises(UserError, match="others can write to it"):
        machines.first.pairings()


@pytest.mark.parametrize(
    "typed",
    ["7-copper-violin", " 7 Copper VIOLIN\n", "07_copper_violin", "7\u2013copper\u2013violin", "7 - copper - violin"],
)
def test_a_code_is_read_as_people_type_it(typed):
    code = PairingCode(7, ("copper", "violin"))
    assert (codes.parse_host_and_code(typed), codes.parse_host_and_code(f"my-pc:9 {typed}")) == (
        (None, code),
        ("my-pc:9", code),
    )


@pytest.mark.parametrize(
    ("typed", "said"),
    [("7-coper-violin", "Did you mean 'copper'"), ("7-copper", "not a code"), ("a b c d", "not a code")],
)
def test_a_mistyped_code_is_refused_before_it_is_sent(typed, said):
    with pytest.raises(UserError, match=said):
        codes.parse_host_and_code(typed)


def test_the_words_are_as_many_as_the_odds_assume():
    assert len(set(codes.WORDS)) == len(codes.WORDS) == 256


def test_addresses():
    typed = ["pc", "10.0.0.7:9", "tcp://pc.local:9", "fd00::7", "[fd00::7]:9"]
    places = [
        HostAddress("pc"),
        HostAddress("10.0.0.7", 9),
        HostAddress("pc.local", 9),
        HostAddress("fd00::7"),
        HostAddress("fd00::7", 9),
    ]
    assert [parse_address(one) for one in typed] == [parse_address(str(one)) for one in places] == places
    for bad in ("", "pc:0", "pc:65535", "a;b:1", "ipc:///x", "pc:http"):
        with pytest.raises(UserError, match="is not an address"):
            parse_address(bad)
