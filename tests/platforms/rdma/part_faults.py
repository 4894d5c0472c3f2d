"""The transport's two ends on the cable: late transfers, too little locked memory, and refusals."""

import ctypes
import os
import resource
import subprocess
import sys
import time
from contextlib import ExitStack, closing

import pytest

from dspark_proto.transports import TransportError, memlock, open_client
from tests.platforms.rdma import cable
from tests.support.processes import wait_until

MIB = 2**20


def turn(server, *clients, seconds):
    """What the clients have received meanwhile."""
    until, arrived = time.monotonic() + seconds, []
    while time.monotonic() < until:
        server.poll(5)
        arrived += [bytes(frame) for client in clients for frame in client.poll(5)]
    return arrived


def echo(server, client, frame=b"hello"):
    """There and back; gives the client's name at the server."""
    sent, name, until = False, None, time.monotonic() + 20
    while time.monotonic() < until:
        sent = sent or client.send([frame], 5)
        for arrived in server.poll(5):
            name = arrived.peer
            assert server.send(name, [arrived.frame])
        if back := client.poll(5):
            assert back == [frame]
            return name
    raise AssertionError(client.trouble)


@pytest.fixture
def ends():
    with cable.far_server() as server, ExitStack() as stack:
        clients = [stack.enter_context(closing(open_client(server.endpoint))) for _ in range(2)]
        yield server, *clients


def test_a_reply_that_is_fetched_late_keeps_its_block(ends):
    server, slow, other = ends
    name, _ = echo(server, slow), echo(server, other)
    assert server.send(name, [b"a" * MIB])
    turn(server, seconds=2)  # twice the round's deadline
    for _ in range(3):
        echo(server, other, b"b" * MIB)
    before = cable.counters()
    assert turn(server, slow, seconds=0.2) == [b"a" * MIB]
    assert (cable.counters() - before)["READ"] > MIB


def test_a_read_that_comes_after_its_link_has_ended_gets_nothing_of_the_next_reply(ends):
    server, slow, other = ends
    name, _ = echo(server, slow), echo(server, other)
    assert server.send(name, [b"a" * MIB])
    turn(server, seconds=0.1)
    accepted_link = server._accepted[name]
    with accepted_link.meeting.socket.dup():  # so that the verifier does not learn of the end, as on a cut network
        server._forget(accepted_link)
        wait_until(lambda: not server.poll(5) and server._link.quarantined == 0)
        registered = cable.registrations()
        echo(server, other, b"b" * MIB)
        assert cable.registrations() == registered, "the revoked staging was not registered again"
        before = cable.counters()
        assert turn(server, slow, seconds=1) == []
        seen = cable.counters() - before
    assert seen["RC"] > 0, "it has not tried to read"
    assert seen["READ"] == 0


def test_data_that_come_after_their_link_has_ended_touch_no_block(ends):
    server, client, _ = ends
    name, link = echo(server, client), client._link
    with cable.impaired("delay 1s", ["READ"]):
        assert server.send(name, [b"a" * MIB])
        wait_until(lambda: not client.poll(1) and client._peer.receiving)
        before = cable.counters()
        client._drop()
        wait_until(lambda: not link.arrived() and link.quarantined == 0)
        staging = link._received.take(16 * MIB, may_grow=False)
        staging[:] = b"b" * len(staging)
        time.sleep(2)
    assert (cable.counters() - before)["READ"] > 0, "nothing came late"
    assert bytes(staging).count(b"b") == 16 * MIB


def test_the_link_after_refusals_is_answered(ends, monkeypatch):
    server, client, _ = ends
    refusals = []

    def refuse(links):
        """Pinning takes time, in which the verifier makes its endpoint and calls."""
        for _ in range(5):
            client.send([b"hello"], 5)
            client.poll(5)
            server._link._progress()
        refusals.append(client._peer.endpoint is not None)
        raise TransportError("memlock")

    with monkeypatch.context() as patch:
        patch.setattr(server._link, "reserve", refuse)
        wait_until(lambda: client.poll(5) or server.poll(5) or len(refusals) == 6)
        wait_until(lambda: client.poll(5) or client._meeting is None)
    assert all(refusals)
    links = server._serial
    echo(server, client)
    assert server._serial == links + 1


ECHO = """
import sys
from dspark_proto.transports import TransportError, open_server
try:
    server = open_server("ucx://127.0.0.1:0")
except TransportError as error:
    sys.exit(print(error))
print(server.endpoint)
server.on_refusal = lambda *told: print(*told)
while True:
    for arrived in server.poll(1000):
        server.send(arrived.peer, [arrived.frame])
"""


def answers(client):
    until = time.monotonic() + 3
    while time.monotonic() < until:
        if client.send([bytes(MIB)], 50) and client.poll(500):
            return True
    return False


@pytest.mark.parametrize(("limit_mib", "links"), [(1 / 16, 0), (84, 0), (128, 1), (160, 2)])
def test_a_limit_on_locked_memory_serves_its_links_and_refuses_the_next(limit_mib, links):
    def lower():
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (int(limit_mib * MIB),) * 2)
        ctypes.CDLL(None).prctl(24, 14, 0, 0, 0)  # root would have CAP_IPC_LOCK

    options = {"env": os.environ | cable.WORKERS_END, "stdout": subprocess.PIPE, "text": True, "preexec_fn": lower}
    with subprocess.Popen([sys.executable, "-c", ECHO], **options) as worker, ExitStack() as stack:
        stack.callback(worker.kill)
        said = worker.stdout.readline().strip()
        if links:
            clients = [stack.enter_context(closing(open_client(said))) for _ in range(links + 1)]
            assert [answers(client) for client in clients] == [True] * links + [False]
            assert "its log says why" in clients[-1].trouble
            assert answers(clients[0])
            print(f"{cable.pinned_mib(worker.pid)} MiB pinned; ", end="")
            said = worker.stdout.readline().strip()
        print(said)
        assert memlock.REMEDY in said
