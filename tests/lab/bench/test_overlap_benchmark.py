"""`dspark bench overlap` on the tiny pair: its relay, every figure that it promises, and figures that agree."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from dspark.app.options.settings import ModelOptions
from dspark.app.serving import standalone
from dspark.app.serving.local_worker import LocalWorker, ReservedPort
from dspark.errors import UserError
from dspark.lab.bench import overlap
from dspark.lab.bench.overlap import ARRANGEMENTS, OverlapOptions
from dspark.lab.bench.record import Repetition
from dspark.lab.relay import CHUNK_BYTES, READY_PREFIX, DelayedLink, Relay
from tests.conftest import TinyPair

pytestmark = pytest.mark.system


class FarEnd:
    """An echo server; it counts what it got and waits for the end of the stream."""

    def __init__(self) -> None:
        self._server = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._server.getsockname()[1]
        self.ended = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        with self._server.accept()[0] as peer:
            while data := peer.recv(65536):
                peer.sendall(data)
            self.ended.set()

    def close(self) -> None:
        self._server.close()
        self._thread.join(10)


@pytest.fixture
def far() -> Iterator[FarEnd]:
    end = FarEnd()
    yield end
    end.close()


def connect(endpoint: str) -> socket.socket:
    host, _, port = endpoint.rpartition("://")[2].rpartition(":")
    return socket.create_connection((host, int(port)), timeout=10)


def exchange(end: socket.socket, data: bytes) -> tuple[bytes, float]:
    """What comes back, and the seconds until all of it has."""
    started = time.perf_counter()
    threading.Thread(target=end.sendall, args=(data,), daemon=True).start()
    received = b""
    while len(received) < len(data):
        received += end.recv(1 << 20)
    return received, time.perf_counter() - started


def test_bytes_pass_unchanged_and_late(far: FarEnd) -> None:
    """The delay can be changed while bytes pass. Only lower bounds: how late a busy machine is, nobody knows."""
    payload = bytes(range(256)) * (5 * CHUNK_BYTES // 256) + b"end"
    with DelayedLink(f"tcp://127.0.0.1:{far.port}") as link, connect(link.endpoint) as end:
        assert link.endpoint.startswith("tcp://127.0.0.1:")
        assert exchange(end, payload)[0] == payload
        link.delay(80.0)
        received, seconds = exchange(end, b"late")
        assert received == b"late"
        assert seconds >= 0.080
        assert exchange(end, payload)[0] == payload
        end.shutdown(socket.SHUT_WR)
        assert far.ended.wait(10)  # the end of the stream passes too
        assert end.recv(1) == b""


def test_half_of_the_delay_in_each_direction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bytes leave in order and never before they are due, even if the delay shrinks. The test sets the clock."""
    now = 100.0
    monkeypatch.setattr("dspark.lab.relay.time.perf_counter", lambda: now)
    with socket.create_server(("127.0.0.1", 0)) as server:
        relay = Relay(("127.0.0.1", server.getsockname()[1]), delay_ms=20.0)
        near = socket.create_connection(("127.0.0.1", relay.port))
        relay.turn()
        far = server.accept()[0]
        far.setblocking(False)
        near.sendall(b"a")
        monkeypatch.setattr("dspark.lab.relay.select.select", _at_once(len(relay._lanes)))
        _turn_until(relay, lambda: len(relay._lanes[0].chunks) == 1)
        assert relay._lanes[0].chunks[0] == (pytest.approx(100.010), b"a")
        relay.delay_ms = 0.0
        near.sendall(b"b")
        _turn_until(relay, lambda: len(relay._lanes[0].chunks) == 2)
        assert [due for due, _ in relay._lanes[0].chunks] == pytest.approx([100.010, 100.010])
        with pytest.raises(BlockingIOError):
            far.recv(1)
        now = 100.0101
        relay.turn()
        far.setblocking(True)
        far.settimeout(10)
        assert _read(far, 2) == b"ab"
        for one in (near, far):
            one.close()
        _turn_until(relay, lambda: not relay._lanes)
        relay.close()


def _at_once(_lanes: int) -> object:
    """A select that waits a millisecond at most."""
    import select

    original = select.select
    return lambda r, w, x, wait: original(r, w, x, 0.001)


def _turn_until(relay: Relay, condition: object) -> None:
    for _ in range(5000):
        if condition():  # type: ignore[operator]
            return
        relay.turn()
    raise AssertionError("it never happened")


def _read(end: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += end.recv(size)
    return data


def test_a_far_end_that_is_not_there_is_a_closed_connection() -> None:
    port = ReservedPort()
    with closing(port), DelayedLink(f"tcp://127.0.0.1:{port.number}") as link, connect(link.endpoint) as end:
        assert end.recv(1) == b""
        with connect(link.endpoint) as again:  # the relay lives on
            assert again.recv(1) == b""


def test_the_relay_ends_with_its_starter() -> None:
    relay = subprocess.Popen(
        [sys.executable, "-m", "dspark.lab.relay", "127.0.0.1:9"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert relay.stdout is not None
    assert relay.stdin is not None
    assert relay.stdout.readline().startswith(READY_PREFIX)
    relay.stdin.close()
    assert relay.wait(20) == 0
    relay.stdout.close()


def test_the_hop_is_measured() -> None:
    assert overlap.relay_hop_us() > 0


@pytest.mark.expensive
def test_two_delays(packed_pair: TinyPair, tiny_worker: LocalWorker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overlap, "WARM_UPS", 1)
    machine = ModelOptions(str(packed_pair.target), "cpu", "fp32", 1, 4, 256)
    log: list[str] = []
    options = OverlapOptions(delays_ms=(0.0, 5.0), concurrency=(1, 3), repetitions=1, max_tokens=10)
    engines = []

    def build(endpoint: str):
        assert endpoint != tiny_worker.endpoint
        engines.append(standalone.build_spark(machine, packed_pair.speculative(), endpoint, 5000))
        return engines[-1]

    result = overlap.run(build, tiny_worker.endpoint, options, log.append)
    assert json.loads(json.dumps(result)) == result
    places = [f"{delay}ms_n{n}" for delay in (0, 5) for n in (1, 3)]
    for place in places:
        rates = [result[f"tok_s_{name}_{place}"] for name in ARRANGEMENTS]
        assert all(rate > 0 for rate in rates)  # type: ignore[operator]
        assert result[f"groups_chosen_{place}"] in (1, 2)
        for name in ("2_groups", "auto"):
            low, high = result[f"speedup_range_{name}_{place}"]  # type: ignore[misc]
            assert low <= result[f"speedup_{name}_{place}"] <= high  # type: ignore[operator]
    assert {f"speedup_{name}_{delay}ms" for name in ("2_groups", "auto") for delay in (0, 5)} <= set(result)
    assert [line.partition(",")[0] for line in log[::2]] == places
    table = overlap.as_table(result).splitlines()
    assert [line.split()[:2] for line in table[-4:]] == [["0", "1"], ["0", "3"], ["5", "1"], ["5", "3"]]
    assert not engines[0].engine.alive

    answer = overlap._Engine._answer

    def by_arrangement(server, body):
        return replace(answer(server, body), text=str(engines[-1].engine.groups.fixed))

    monkeypatch.setattr(overlap._Engine, "_answer", by_arrangement)
    with pytest.raises(UserError, match="'2_groups' leaves '1_group'"):
        overlap.run(build, tiny_worker.endpoint, options, log.append)


def test_ratios_are_taken_inside_a_repetition_and_without_the_warm_ups() -> None:
    rates = {"1_group": [1, 1, 10, 20], "2_groups": [9, 9, 15, 20], "auto": [9, 9, 20, 10]}
    found = overlap.figures(
        0.1, {"0.1ms_n4": {name: [Repetition(rate, 1) for rate in of] for name, of in rates.items()}}
    )
    assert (found["tok_s_1_group_0.1ms_n4"], found["speedup_range_2_groups_0.1ms_n4"]) == (15, [1.0, 1.5])
    assert found["speedup_auto_0.1ms_n4"] == found["speedup_auto_0.1ms"] == 1.25
