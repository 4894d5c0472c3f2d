"""`plain+ipc://`: its names, and the knock that wakes a worker ahead of a frame."""

import os
import secrets
import socket
import sys
from contextlib import closing, contextmanager

import pytest
from transport_ends import context_frame, copies, ping, send_up, spin_until

from dspark_proto.transports import Security, TransportError, open_client, open_server
from dspark_proto.transports.base import NOBODY_LISTENS
from dspark_proto.transports.endpoint import check_peer

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets are Linux's")


@pytest.fixture
def client():
    with closing(open_client(f"plain+ipc://@{secrets.token_hex(50)}")) as opened:
        yield opened


@pytest.mark.parametrize("name", ["", "@", "/run/worker.sock", "host:7777", "@a b", "@[x", "@" + "x" * 101])
@pytest.mark.parametrize("use", [open_client, open_server, check_peer])
def test_a_wrong_name_is_told_the_right_form(use, name):
    with pytest.raises(TransportError, match=r"give plain\+ipc://@name"):
        use(f"plain+ipc://{name}")


def test_other_systems_are_told_what_to_use(monkeypatch):
    monkeypatch.setattr("dspark_proto.system.IS_LINUX", False)
    with pytest.raises(TransportError, match=r"use plain\+tcp"):
        check_peer("plain+ipc://@worker")


def test_a_name_has_one_worker(client):
    with closing(open_server(client.endpoint)), pytest.raises(TransportError, match="in use"):
        open_server(client.endpoint)


def test_a_knock_sends_the_magic_ahead_and_changes_no_byte(client):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("\0" + client.endpoint.partition("@")[2])
        listener.listen()
        assert client.send([ping(1)], 5000)
        with listener.accept()[0] as worker:
            client.knock()
            client.knock()
            assert worker.recv(4096) == ping(1) + b"DSPK"
            assert client.send([ping(2), ping(3)])
            assert client.send([ping(4)])
            assert worker.recv(4096) == ping(2)[4:] + ping(3) + ping(4)


def test_a_knock_does_not_get_into_a_frame_that_is_under_way(client):
    large, arrived = context_frame(12 << 20), []
    with closing(open_server(client.endpoint)) as server:
        send_up(server, client, ping(1))
        assert client.send([large])
        assert not server.poll(10)  # the socket has room again, and the queue still holds the rest
        client.knock()
        assert client.send([ping(2)])
        spin_until(lambda: client.poll(0) or arrived.extend(copies(server.poll(1))) or len(arrived) == 2)
    assert [frame for _, frame in arrived] == [large, ping(2)]


def test_a_worker_that_comes_late_or_again_knows_nothing_of_earlier_knocks(client):
    for number in range(2):
        spin_until(lambda: client.poll(10) or client.trouble == NOBODY_LISTENS)
        client.knock()
        with closing(open_server(client.endpoint)) as server:
            assert send_up(server, client, ping(number))[0][1] == ping(number)
            client.knock()


@contextmanager
def as_nobody():
    """A Unix socket keeps the user that has called `listen` or `connect`."""
    if os.geteuid():
        pytest.skip("a second user needs root")
    os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(0)


def test_a_verifier_sends_nothing_to_another_user_that_has_taken_the_name() -> None:
    name = f"test-{secrets.token_hex(8)}"
    with as_nobody():
        impostor = socket.create_server(f"\0{name}", family=socket.AF_UNIX)
    with impostor, closing(open_client(f"plain+ipc://@{name}")) as client:
        assert not client.send([ping(1)], 100)
        assert "another user" in client.trouble
        with impostor.accept()[0] as accepted:
            assert accepted.recv(1) == b""


@pytest.mark.parametrize("security", [Security(), Security(pinned_psk=b"0123456789abcdef")])
def test_a_worker_hears_another_user_only_if_it_has_a_secret_to_ask_for(security: Security) -> None:
    name = f"test-{secrets.token_hex(8)}"
    with closing(open_server(f"plain+ipc://@{name}", security)) as server, socket.socket(socket.AF_UNIX) as stranger:
        with as_nobody():
            stranger.connect(f"\0{name}")
        stranger.sendall(ping(1))
        assert len(server.poll(100) or server.poll(100)) == security.has_secret
