"""Streams through the encrypted link, on real sockets."""

import hashlib
import random
import socket
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.guest import Connected, Disconnected
from dspark_proto.join.messages import DRAFTS, PIECE, WINDOW_BYTES, Status
from dspark_proto.join.task import Task
from tests.dspark.app.pairing.conftest import dial, echo, says_back
from tests.support.processes import wait_until


def read_all(connected):
    with connected, connected.makefile("rb") as reader:
        return reader.read()


def sender(content, sent=None):
    def service(request):
        own, far = socket.socketpair()

        def run():
            with own, suppress(OSError):
                for start in range(request.offset, len(content), 1 << 16):
                    own.sendall(content[start : start + (1 << 16)])
                    if sent is not None:
                        sent.append(start)

        threading.Thread(target=run, daemon=True).start()
        return far

    return service


def test_a_stream_of_several_windows_arrives_whole_before_its_end(machines):
    content = random.Random(1).randbytes(3 * WINDOW_BYTES + 5)
    _, joiner = machines.paired({PIECE: sender(content)})
    got = read_all(joiner.guest.open(PIECE, b"d" * 32, 3))
    assert hashlib.sha256(got).digest() == hashlib.sha256(content[3:]).digest()


def test_a_reader_that_takes_nothing_holds_up_its_own_stream_alone(machines):
    sent = []
    first, joiner = machines.paired({PIECE: sender(bytes(8 * WINDOW_BYTES), sent)}, {DRAFTS: echo})
    stalled = joiner.guest.open(PIECE)
    wait_until(lambda: sent and sent[-1] >= WINDOW_BYTES)
    with dial(first) as rounds:
        assert all(says_back(rounds) for _ in range(300))
    time.sleep(0.2)
    assert sent[-1] < 2 * WINDOW_BYTES
    assert len(read_all(stalled)) == 8 * WINDOW_BYTES


def test_what_is_refused_ends_at_once_and_the_link_stays(machines):
    def refuse(request):
        raise ConnectionRefusedError

    first, joiner = machines.paired({PIECE: refuse}, {DRAFTS: echo})
    assert read_all(joiner.guest.open(PIECE)) == read_all(joiner.guest.open("unknown")) == b""
    assert read_all(dial(first, admits=lambda connected: False)) == b""
    with dial(first) as rounds:
        assert says_back(rounds)
    assert joiner.events.empty()


def test_a_failing_service_ends_that_link_and_the_next_one_is_told_everything_again(machines):
    first, joiner = machines.paired({PIECE: lambda request: 1 / 0}, {DRAFTS: echo})
    task, status = Task(number=5, target="model"), Status(task=5, phase="ready")
    first.set_task(task)
    joiner.guest.set_status(status)
    assert joiner.next(Task) == task
    wait_until(lambda: first.guests[0].status == status and first.guests[0].round_trip_ms)
    with dial(first) as rounds:
        assert says_back(rounds)
        assert read_all(joiner.guest.open(PIECE)) == b""
        joiner.next(Disconnected)
        assert not says_back(rounds)
    assert joiner.next(Task) == task
    wait_until(lambda: first.guests[0].status == status)


class Tap:
    """A relay that keeps what passes, and spoils the next long frame on demand."""

    def __init__(self, to, bytes_per_s=None):
        self.bytes_per_s = bytes_per_s
        self.seen, self.spoils, self.listener = bytearray(), None, socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self.accept, args=(to,), daemon=True).start()

    def accept(self, to):
        with suppress(OSError):
            while True:
                ends = self.listener.accept()[0], socket.create_connection(to)
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self.carry, args=pair, daemon=True).start()

    def carry(self, source, sink):
        with source, suppress(OSError):
            while data := bytearray(source.recv(1 << 16)):
                if self.spoils and len(data) > 500:
                    data, self.spoils = self.spoils(data), None
                self.seen += data
                sink.sendall(data)
                if self.bytes_per_s:
                    time.sleep(len(data) / self.bytes_per_s)
            sink.shutdown(socket.SHUT_RDWR)


def pair_through(tap, machines, host_services=None):
    """Return a host and its guest, which echoes rounds and is connected through `tap`."""
    first, joiner = machines.paired(host_services)
    joiner.guest.close()
    wait_until(lambda: not first.guests[0].address)
    known = machines.second.pairings()[0]
    machines.second.update(known.model_copy(update={"reached": None}))
    joiner = machines.join(place=HostAddress(*tap.listener.getsockname()), services={DRAFTS: echo})
    joiner.next(Connected)
    wait_until(lambda: first.guests[0].address)
    return first, joiner


def test_rounds_do_not_queue_behind_a_transfer_on_a_slow_link(machines):
    content = random.Random(1).randbytes(WINDOW_BYTES)
    tap = Tap(machines.place, bytes_per_s=4e6)
    bytes_per_round = []
    with tap.listener, ThreadPoolExecutor() as pool:
        first, joiner = pair_through(tap, machines, {PIECE: sender(content)})
        with dial(first) as rounds:
            assert says_back(rounds)
            transfer = pool.submit(read_all, joiner.guest.open(PIECE))
            wait_until(lambda: len(tap.seen) > len(content) // 8)
            while not bytes_per_round or len(tap.seen) < len(content):
                relayed_bytes = len(tap.seen)
                assert says_back(rounds)
                bytes_per_round.append(len(tap.seen) - relayed_bytes)
            assert transfer.result() == content
    assert statistics.median(bytes_per_round) < len(content) // 2


@pytest.mark.parametrize(
    "spoils", [lambda data: data[:400] + bytes([data[400] ^ 1]) + data[401:], lambda data: b""], ids=["bit", "frame"]
)
def test_a_relay_reads_nothing_and_a_changed_bit_or_a_removed_frame_ends_the_link(machines, spoils):
    tap = Tap(machines.place)
    with tap.listener:
        first, joiner = pair_through(tap, machines)
        with dial(first) as rounds:
            assert says_back(rounds, b"a user's text" * 50)
            assert len(tap.seen) > 1300
            assert b"user's" not in tap.seen
            tap.spoils = spoils
            rounds.sendall(b"x" * 1000)
            wait_until(lambda: tap.spoils is None)
            assert not says_back(rounds)
        joiner.next(Connected)
