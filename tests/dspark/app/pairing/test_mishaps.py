"""What a hostile peer, a failing system or a bad moment must not cost."""

import asyncio
import errno
import logging
import os
import socket
import threading
import time
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
import zmq

from dspark import __version__
from dspark.app.pairing.network import discovery, guest, host, invitation, sockets
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.guest import Connected
from dspark.app.pairing.network.link import PairedLink
from dspark.app.pairing.network.store import PairingStore
from dspark.errors import UserError
from dspark.process.output.logs import RepeatedLineFilter
from dspark_proto.join import messages as m
from dspark_proto.join import pairing
from dspark_proto.join.fields import JoinError
from dspark_proto.join.pairing import PairingCode, Party
from dspark_proto.join.session import STREAMS_MAX, JoinSession
from tests.dspark.app.pairing.conftest import PATIENCE_S, bare_guest, dial, echo, says_back
from tests.support.processes import wait_until

CODE, OWN = PairingCode(7, ("copper", "violin")), Party(b"g" * 32, "second")


def failing(*_, **__):
    raise OSError(errno.EIO, "Input/output error")


@pytest.mark.parametrize("keys", [1, 9])
async def test_impostors_can_make_a_guest_compute_with_its_code_three_times_at_most(monkeypatch, keys):
    computed, met, real = [], [], pairing.SPAKE2_A
    monkeypatch.setattr(pairing, "SPAKE2_A", lambda *given, **named: computed.append(1) or real(*given, **named))

    async def offer(reader, writer):
        met.append(1)
        frame = m.encode(m.Offer(key=bytes([len(met) % keys]) * 32, name="first", share=bytes(33)))
        with closing(writer):
            writer.write(len(frame).to_bytes(2, "little") + frame)
            await reader.read()

    client = invitation.PairingClient(CODE, OWN)
    servers = [await asyncio.start_server(offer, "127.0.0.1", 0) for _ in range(9)]
    with suppress(UserError):
        for server in servers:
            await client.try_address(HostAddress("127.0.0.1", server.sockets[0].getsockname()[1] - 1))
    for server in servers:
        server.close()
    assert len(computed) == min(keys, 3)


def test_a_code_grows_old_while_its_machine_sleeps(machines, monkeypatch):
    first, now = machines.host(invite=True), time.time
    code = first.code
    monkeypatch.setattr(time, "time", lambda: now() + 3600)
    assert first.code is None
    machines.join(code).next(UserError)


async def test_streams_that_were_closed_with_bytes_unread_are_bounded_and_end_with_the_link():
    unread = []

    def service(request):
        unread.extend(socket.socketpair())
        unread[-1].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        return unread[-1]

    async def open_ends():
        for _ in range(5):
            await asyncio.sleep(0)
        return sum(one.fileno() >= 0 for one in unread[1::2])

    link = PairedLink(lambda frame: True, {m.PIECE: service}, lambda message: None, is_host=True)
    peer = JoinSession(link.receive, [], 0, is_host=False)
    peer.peer = m.Hello(version=1, services=(m.PIECE,))
    for _ in range(STREAMS_MAX + 9):
        peer.send(stream := peer.open(m.PIECE), bytes(m.DATA_BYTES_MAX))
        peer.close(stream)
    held = await open_ends()
    peer.send(peer.open(m.PIECE), bytes(m.DATA_BYTES_MAX))
    link.end(JoinError("before that stream's socket is in the loop"))
    assert (held, await open_ends()) == (STREAMS_MAX, 0)
    for one in unread:
        one.close()


async def test_a_socket_that_has_broken_costs_its_own_stream():
    sent, broken = [], socket.socket()
    broken.close()
    link = PairedLink(lambda frame: not sent.append(m.decode(frame[4:])), {}, lambda message: None, is_host=True)
    JoinSession(link.receive, [m.DRAFTS], 0, is_host=False)
    link.attach(broken, m.DRAFTS)
    for _ in range(5):
        await asyncio.sleep(0)
    assert m.Close(stream=1) in sent
    assert not link.ended.done()


def test_a_check_that_raises_stops_nothing(machines):
    first = machines.host(invite=True)
    machines.join(first.code, services={m.DRAFTS: echo}).next(Connected)
    wait_until(lambda: first.guests and first.guests[0].round_trip_ms)
    checks = [bool, failing]
    with dial(first, lambda connected: checks.pop()(connected)) as refused:
        address = refused.getpeername()
        assert not says_back(refused)
    with socket.create_connection(address, PATIENCE_S) as rounds:
        assert says_back(rounds)


def test_a_guest_s_faults_are_summed_up_in_the_log(machines, caplog):
    caplog.set_level(logging.INFO, host.__name__)
    machines.first.add("guest", machines.second.keys[0], "second")
    first = machines.host()
    for stream in range(1, 10):
        with bare_guest(machines) as dealer:
            JoinSession(dealer.send, [], 0, is_host=False, release=__version__).tell(m.Close(stream=stream))
            wait_until(lambda stream=stream: f"stream {stream}" in str(first.guests[0].disconnect_reason))
    assert sum(map(RepeatedLineFilter().admits, caplog.records)) == 6


def test_a_hello_that_was_held_up_on_an_old_connection_does_not_end_the_guest(machines):
    _, joiner = machines.paired()
    with bare_guest(machines) as late:
        JoinSession(late.send, [], 0, is_host=False)
        joiner.next(Connected)


def test_a_guest_that_is_closed_just_as_its_call_is_answered_ends(machines, monkeypatch):
    _, joiner = machines.paired()
    joiner.guest.close()
    is_answered = threading.Event()

    @asynccontextmanager
    async def slow_to_end(*_, **__):
        yield []
        is_answered.set()
        await asyncio.sleep(PATIENCE_S)

    monkeypatch.setattr(discovery, "searching", slow_to_end)
    second = guest.PairingGuest(machines.second, {}, lambda event: None)
    second.start(machines.second.pairings()[0], None)
    assert is_answered.wait(PATIENCE_S)
    ending = threading.Thread(target=second.close, daemon=True)
    ending.start()
    wait_until(lambda: not ending.is_alive())


def test_a_name_that_is_slow_to_resolve_does_not_hold_up_the_last_address(machines, monkeypatch):
    _, joiner = machines.paired()
    joiner.guest.close()
    is_over, resolve = threading.Event(), socket.getaddrinfo

    def slow(name, *given, **named):
        if name == "localhost":
            is_over.wait(2 * PATIENCE_S)
        return resolve(name, *given, **named)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    try:
        assert (
            machines.join(place=HostAddress("localhost", machines.place.port)).next(Connected).address == machines.place
        )
    finally:
        is_over.set()


def test_a_host_is_reached_by_its_name(machines):
    named = HostAddress("localhost", machines.place.port)
    assert machines.join(machines.host(invite=True).code, named).next(Connected).address == named


def test_a_call_that_meets_the_end_of_the_loop_neither_hangs_nor_raises_elsewhere(monkeypatch):
    loop = sockets.LoopThread()
    loop._loop.call_soon_threadsafe(loop._loop.stop)
    loop._thread.join()
    ended = []

    def wait():
        with pytest.raises(RuntimeError):
            loop.run(asyncio.sleep(0))
        ended.append(1)

    threading.Thread(target=wait, daemon=True).start()
    wait_until(lambda: ended)
    loop._loop.close()
    monkeypatch.setattr(loop._loop, "is_closed", lambda: False)
    loop.call_soon(print)


async def test_a_message_that_raises_does_not_strand_those_behind_it():
    got = asyncio.Queue()

    def take(parts):
        got.put_nowait(1 / int(parts[0].bytes))

    with zmq.Context() as context, context.socket(zmq.PAIR) as far:
        near = context.socket(zmq.PAIR)
        near.bind("inproc://pair")
        far.connect("inproc://pair")
        for text in (b"0", b"0", b"0", b"1"):
            far.send(text)
        with closing(sockets.CallbackSocket(near, take)):
            assert await asyncio.wait_for(got.get(), PATIENCE_S) == 1


def test_a_guest_that_cannot_note_an_address_keeps_its_link(machines, monkeypatch):
    def refuse(*_):
        raise UserError("no space left")

    monkeypatch.setattr(PairingStore, "update", refuse)
    machines.paired()


def test_an_unreadable_file_does_not_keep_a_revoked_guest_in(machines):
    _, joiner = machines.paired()
    (known,) = machines.first.pairings()
    (machines.first.folder / "guest-folder.json").mkdir()
    machines.first.revoke(known)
    assert "has revoked" in str(joiner.next(UserError))


def test_a_disk_that_fails_for_a_moment_revokes_nobody(machines, monkeypatch):
    known = machines.first.add("guest", b"1" * 32, "laptop")
    with monkeypatch.context() as patched:
        patched.setattr(os, "stat", failing)
        patched.setattr(Path, "stat", failing)
        is_kept, listed = machines.first.has(known), None
        with suppress(UserError):
            listed = machines.first.pairings()
    assert (is_kept, listed) == (True, None)


def test_a_guest_that_makes_its_host_take_notes_does_not_outlive_its_revoking(machines, monkeypatch):
    store, write = machines.first, PairingStore._write
    known = store.add("guest", b"1" * 32, "laptop")
    store.update(noted := known.model_copy(update={"offers": ("memory",)}))
    assert store.pairings() == [noted]
    monkeypatch.setattr(PairingStore, "_write", lambda *given: (store.revoke(known), write(*given)))
    store.update(noted)
    assert store.pairings() == []
    monkeypatch.undo()
    assert [store.add("guest", b"1" * 32, "laptop")] == store.pairings()


def test_two_first_starts_at_once_get_one_key(machines, monkeypatch):
    make, theirs = zmq.curve_keypair, []

    def overtaken():
        monkeypatch.setattr(zmq, "curve_keypair", make)
        theirs.append(PairingStore(machines.first.folder).keys)
        return make()

    monkeypatch.setattr(zmq, "curve_keypair", overtaken)
    assert [machines.first.keys] == theirs


@pytest.mark.parametrize(
    "work", [lambda: discovery.announce(HostAddress("pc"), b"", dict), lambda: discovery.search(None, [])]
)
async def test_mdns_begins_again_after_an_error(monkeypatch, work):
    looks = []
    monkeypatch.setattr(discovery, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(
        discovery.networks, "list_interfaces", lambda *_: looks.append(1) or failing()
    )  # so it sends nothing
    task = asyncio.create_task(work())
    while len(looks) < 3 and not task.done():
        await asyncio.sleep(0)
    assert task.cancel()
