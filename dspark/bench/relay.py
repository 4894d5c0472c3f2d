"""A TCP relay on loopback that delays bytes, to simulate a slow network.

It passes bytes unchanged and in order, so it serves any transport over TCP, encrypted or not. One `select` waits for
the next arrival or departure, because an asyncio loop rounds a delay of 0.1 ms up to 1 ms.

`DelayedLink` runs a relay in a process, which reads a new delay from each line of its standard input and ends when
that closes. `dspark_proto.capture` has a proxy that corrupts messages.
The *near* end is the side that connects to the relay, and the *far* end is the relay's target.
"""

import os
import select
import socket
import subprocess
import sys
import time
from collections import deque
from dataclasses import dataclass, field

CHUNK_BYTES = 1 << 18
MAX_QUEUED_CHUNKS = 4096
"""Backpressure: a direction with this many queued chunks is not read until some have been delivered."""
READY_PREFIX = "delay ready "
START_TIMEOUT_S = 30.0


@dataclass(slots=True, eq=False)
class _Direction:
    """One direction of one connection. `chunks` queues (due time, bytes) on their way from `source` to `sink`."""

    source: socket.socket
    sink: socket.socket
    chunks: deque[tuple[float, bytes]] = field(default_factory=deque)
    is_open: bool = True
    sink_is_full: bool = False
    busy_until_s: float = 0.0
    """The time at which a link of limited rate has transmitted all chunks."""


class BenchLinkRelay:
    """Listens on a free loopback port and opens a connection to `target` for every one that it accepts."""

    def __init__(self, target: tuple[str, int], delay_ms: float = 0.0, rate_mbit: float = 0.0) -> None:
        """Add half of `delay_ms` to each direction, and limit each to `rate_mbit` Mbit/s unless that is 0."""
        self._seconds_per_byte = 8e-6 / rate_mbit if rate_mbit else 0.0
        self.target = target
        self.round_trips = 0
        """A round trip is counted when the far end sends after the near end has."""
        self._near_end_spoke_last = False
        self.delay_ms = delay_ms
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._directions: list[_Direction] = []  # two for each connection: near to far, and then far to near

    @property
    def port(self) -> int:
        port: int = self._listener.getsockname()[1]
        return port

    def turn(self, *others: int) -> list[int]:
        """Run one iteration: wait until bytes arrive or are due, and relay them.

        `others` are further file descriptors that end the wait. Return the ones that are readable.
        """
        direction_by_source = {
            direction.source: direction
            for direction in self._directions
            if direction.is_open and len(direction.chunks) < MAX_QUEUED_CHUNKS
        }
        next_due_s = min(
            (
                direction.chunks[0][0]
                for direction in self._directions
                if direction.chunks and not direction.sink_is_full
            ),
            default=None,
        )
        wait_s = None if next_due_s is None else max(0.0, next_due_s - time.perf_counter())
        watched_sockets: list[socket.socket | int] = [self._listener, *direction_by_source, *others]
        ready, _, _ = select.select(
            watched_sockets, [direction.sink for direction in self._directions if direction.sink_is_full], [], wait_s
        )
        for readable in ready:
            if readable is self._listener:
                self._accept()
            elif readable in direction_by_source:
                self._read(direction_by_source[readable])
        for direction in self._directions:
            self._deliver(direction)
        self._close_ended_connections()
        return [readable for readable in ready if readable in others]

    def _accept(self) -> None:
        near, _ = self._listener.accept()
        try:
            far = socket.create_connection(self.target)
        except OSError:
            near.close()  # as if the far end had refused
            return
        for end in (near, far):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            end.setblocking(False)  # a peer that does not read must not hold up the others
        self._directions += [_Direction(near, far), _Direction(far, near)]

    def _read(self, direction: _Direction) -> None:
        try:
            data = direction.source.recv(CHUNK_BYTES)
        except OSError:
            data = b""
        direction.is_open = bool(data)
        if data:
            is_near = self._directions.index(direction) % 2 == 0
            if self._near_end_spoke_last and not is_near:
                self.round_trips += 1
            self._near_end_spoke_last = is_near
        previous_due_s = direction.chunks[-1][0] if direction.chunks else 0.0
        direction.busy_until_s = max(direction.busy_until_s, time.perf_counter()) + len(data) * self._seconds_per_byte
        due_s = direction.busy_until_s + self.delay_ms / 2000  # half of the round trip, in seconds
        direction.chunks.append((max(previous_due_s, due_s), data))

    def _deliver(self, direction: _Direction) -> None:
        """Send what is due; an empty chunk is the end of the stream."""
        direction.sink_is_full = False
        try:
            while direction.chunks and direction.chunks[0][0] <= time.perf_counter():
                due_s, data = direction.chunks[0]
                if not data:
                    direction.sink.shutdown(socket.SHUT_WR)
                elif (sent_bytes := direction.sink.send(data)) < len(data):
                    direction.chunks[0] = (due_s, data[sent_bytes:])
                    continue
                direction.chunks.popleft()
        except BlockingIOError:
            direction.sink_is_full = True
        except OSError:
            direction.is_open = False
            direction.chunks.clear()

    def _close_ended_connections(self) -> None:
        """Close connections both of whose directions have ended."""
        live_sockets = {
            end
            for direction in self._directions
            if direction.is_open or direction.chunks
            for end in (direction.source, direction.sink)
        }
        for direction in self._directions:
            if direction.source not in live_sockets:
                direction.source.close()
        self._directions = [direction for direction in self._directions if direction.source in live_sockets]

    def close(self) -> None:
        """Close everything; bytes under way are lost."""
        self._listener.close()
        for direction in self._directions:
            direction.source.close()


class DelayedLink:
    """A relay in a process of its own. `endpoint` is where to connect to; use it as a context manager."""

    def __init__(self, endpoint: str, rate_mbit: float = 0.0) -> None:
        """Start a relay to `endpoint`, which is tcp://host:port."""
        scheme, _, address = endpoint.rpartition("://")
        command = [sys.executable, "-P", "-m", "dspark.bench.relay", address, str(rate_mbit)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        line = self._process.stdout.readline().strip()
        if not line.startswith(READY_PREFIX):
            self.close()
            raise RuntimeError(f"the delaying relay did not start: {line!r}")
        self.endpoint = f"{scheme}://{line.removeprefix(READY_PREFIX)}"

    def delay(self, round_trip_ms: float) -> int:
        """Add this delay to each round trip from now on, and return the number of round trips so far."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{round_trip_ms}\n")
        self._process.stdin.flush()
        assert self._process.stdout is not None
        return int(self._process.stdout.readline())  # waiting for this keeps later traffic from seeing the old delay

    def close(self) -> None:
        """End the relay by closing its standard input."""
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()
        self._process.wait(START_TIMEOUT_S)

    def __enter__(self) -> DelayedLink:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def main(address: str, rate_mbit: str = "0") -> None:
    """Relay to `host:port` until standard input closes."""
    host, _, port = address.rpartition(":")
    relay = BenchLinkRelay((host, int(port)), rate_mbit=float(rate_mbit))
    print(f"{READY_PREFIX}127.0.0.1:{relay.port}", flush=True)
    stdin_descriptor = sys.stdin.fileno()
    partial_line = b""
    while True:
        if not relay.turn(stdin_descriptor):
            continue
        data = os.read(stdin_descriptor, CHUNK_BYTES)
        if not data:
            break
        *lines, partial_line = (partial_line + data).split(b"\n")
        if lines:
            relay.delay_ms = float(lines[-1])
            print(relay.round_trips, flush=True)
    relay.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
