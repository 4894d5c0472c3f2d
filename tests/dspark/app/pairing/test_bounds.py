"""What an unpaired, a paired or a revoked peer can take of a host's file descriptors and memory."""

import asyncio
import select
import socket
from contextlib import ExitStack

import pytest
import zmq

from dspark.app.pairing.network import incoming, link, listening
from dspark.app.pairing.network.guest import Connected
from dspark_proto.join import messages as m
from dspark_proto.join import session
from dspark_proto.join.session import JoinSession
from tests.dspark.app.pairing.conftest import PATIENCE_S, bare_guest, dial, echo, says_back
from tests.support.processes import wait_until


@pytest.mark.parametrize("port_offset", [0, 1])
def test_silent_connections_are_bounded_and_keep_nobody_from_pairing(machines, monkeypatch, port_offset):
    monkeypatch.setattr(incoming, "HELLO_TIMEOUT_S", 600)
    monkeypatch.setattr("dspark.app.pairing.network.invitation.EXCHANGE_TIMEOUT_S", 600)
    host = machines.host(invite=True)
    address = machines.place.host, machines.place.port + port_offset
    closed = select.poll()
    with ExitStack() as stack:
        for _ in range(100):
            closed.register(stack.enter_context(socket.create_connection(address)), select.POLLIN)
        wait_until(lambda: len(closed.poll(0)) == 100 - listening.MAX_PENDING)
        assert machines.join(host.code).next(Connected).is_new


def test_unfinished_handshakes_end_and_do_not_displace_a_link(machines, monkeypatch):
    host, _ = machines.paired(guest_services={m.DRAFTS: echo})
    monkeypatch.setattr(incoming, "HELLO_TIMEOUT_S", 0.3)
    closed = select.poll()
    with dial(host) as rounds, ExitStack() as stack:
        for _ in range(50):
            connection = stack.enter_context(socket.create_connection(machines.place))
            connection.send(b"\xff")
            closed.register(connection, select.POLLRDHUP)
        wait_until(lambda: len(closed.poll(0)) == 50)
        assert says_back(rounds)


async def test_the_address_with_the_most_pending_connections_loses_one():
    pending = listening.PendingConnections()
    tasks = [asyncio.Future() for _ in range(listening.MAX_PENDING + 1)]
    for number, task in enumerate(tasks):
        pending.add(task, "busy" if number else "quiet")
    assert [task for task in tasks if task.cancelled()] == [tasks[1]]


@pytest.fixture
def peer(machines):
    """Yield a host, and the socket and session of a guest that reads nothing. The host's streams are its to fill."""
    with ExitStack() as stack:
        streams = []

        def service(request):
            near, far = socket.socketpair()
            streams.append(stack.enter_context(near))
            return far

        machines.first.add("guest", machines.second.public_key, "second")
        host = machines.host({m.PIECE: service})
        dealer = stack.enter_context(bare_guest(machines, rcvhwm=1, rcvbuf=1 << 16))
        guest = JoinSession(dealer.send, [], 0, is_host=False)
        guest.receive(dealer.recv(), 0)
        wait_until(lambda: host.guests[0].address)
        yield host, dealer, guest, streams


def test_a_message_of_many_parts_is_not_buffered(peer, monkeypatch):
    host, dealer, _, _ = peer
    read_bytes, close = [], incoming._Pump.close
    monkeypatch.setattr(incoming._Pump, "close", lambda pump: read_bytes.append(pump.read_bytes) or close(pump))
    dealer.send_multipart([bytes(1 << 19)] * 16)
    monkeypatch.setattr(session, "SILENCE_S", 0.5)
    wait_until(lambda: host.guests[0].disconnect_reason and len(read_bytes) >= 2)
    assert max(read_bytes) < 3 << 20


def test_data_that_nothing_reads_ends_the_link(peer, monkeypatch):
    host, _, guest, _ = peer
    monkeypatch.setattr(link, "MAX_BACKLOG_BYTES", 1 << 21)
    for _ in range(4):
        stream = guest.open(m.PIECE)
        for _ in range(12):
            guest.send(stream, bytes(m.DATA_BYTES_MAX))
    assert "too much data" in wait_until(lambda: host.guests[0].disconnect_reason)


def test_a_guest_that_asks_for_data_and_reads_none_loses_its_link(peer, monkeypatch):
    _, _, guest, streams = peer
    monkeypatch.setattr(incoming, "MAX_BACKLOG_BYTES", 1 << 20)
    for _ in range(8):
        guest.open(m.PIECE)
    wait_until(lambda: len(streams) == 8)
    with pytest.raises(ConnectionError):
        [stream.sendall(bytes(m.WINDOW_BYTES)) for stream in streams]


def test_the_connection_of_a_revoked_guest_is_closed(machines, peer):
    _, dealer, _, _ = peer
    machines.first.add("guest", b"1" * 32, "keeps-the-port-open")
    with dealer.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
        machines.first.revoke(machines.first.pairings()[1])
        wait_until(lambda: m.decode(dealer.recv()[4:]) == m.Bye(reason="revoked"))
        is_closed = monitor.poll(1000 * PATIENCE_S)
        dealer.disable_monitor()
    assert is_closed


def test_public_ipv6_peers_are_admitted_only_on_request():
    peers = ["10.0.0.7", "fd77::2", "fe80::2%eth0", "2a00::2"]
    assert [listening.is_admitted("0.0.0.0", ip) for ip in peers] == [True, True, True, False]
    assert listening.is_admitted("::", peers[-1])
