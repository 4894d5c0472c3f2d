"""The endpoint's port: held from the start, refused to others, free again after a restart."""

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from dspark import system
from dspark.app.doctor import machine as doctor
from dspark.app.serving import ports
from dspark.errors import UserError


@pytest.fixture
def held() -> Iterator[socket.socket]:
    (taken,) = ports.take_port("127.0.0.1", 0)
    with closing(taken):
        yield taken


def test_a_held_port_is_refused_to_clients_and_to_a_second_server(held: socket.socket) -> None:
    port = ports.bound_port([held])
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port), timeout=10)
    with pytest.raises(UserError, match=f"--port {port}: .*give another port"):
        ports.take_port("127.0.0.1", port)


def test_connections_of_a_server_that_has_ended_do_not_keep_its_port(held: socket.socket) -> None:
    port = ports.bound_port([held])
    ports.allow_restart([held])
    held.listen()
    with socket.create_connection(("127.0.0.1", port), timeout=10) as client:
        accepted, _ = held.accept()
        accepted.close()  # the side that closes first is the one that waits
        assert client.recv(1) == b""
    report = doctor.MachineDiagnosis()
    doctor._check_port(report, port)
    assert report.findings == [f"port {port} is taken: give another one with --port"]
    held.close()
    report = doctor.MachineDiagnosis()
    doctor._check_port(report, port)
    assert report.findings == []
    (again,) = ports.take_port("127.0.0.1", port)
    again.close()


def test_a_name_takes_one_port_on_each_of_its_addresses() -> None:
    sockets = ports.take_port("localhost", 0)
    found = {one.getsockname()[1] for one in sockets}
    for one in sockets:
        one.close()
    assert len(found) == 1


@pytest.mark.parametrize("host", ["192.0.2.1", "no-such-host.invalid"])
def test_a_host_that_is_not_this_machine_is_named(host: str) -> None:
    with pytest.raises(UserError, match=f"--host {host}: .*this machine"):
        ports.take_port(host, 0)


def test_a_listener_is_noticed_where_a_second_socket_could_bind_beside_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """SO_REUSEPORT gives Linux the leniency that SO_REUSEADDR has on macOS."""
    monkeypatch.setattr(
        system, "allow_rebinding", lambda one: one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    )
    with socket.create_server(("127.0.0.1", 0), reuse_port=True) as listener:
        for host in ("127.0.0.1", "0.0.0.0"):
            with pytest.raises(UserError, match="another program has it"):
                ports.take_port(host, ports.bound_port([listener]))
