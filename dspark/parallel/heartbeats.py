"""Detects dead or frozen ranks through heartbeat connections, in a thread that no collective can block.

A *group* is the ranks that share one model, and it ends as a whole. A rank sends one byte as its heartbeat, and one
last line that says why the group ends. Rank 0 passes that line on, so that every rank's log names the rank at fault.
"""

import math
import selectors
import threading
from collections.abc import Callable
from contextlib import suppress

from dspark.parallel.connection import MAX_LINE_CHARACTERS, WOULD_BLOCK, RankConnection, printable_line
from dspark.parallel.rendezvous import Membership
from dspark.parallel.system import RankSystem

STOPPED = "rank 0 was stopped"
"""The only reason for a group's end that is no failure."""
_BEAT_INTERVAL_S = 0.2
_SILENT_AFTER_S = 5 * _BEAT_INTERVAL_S
_MAX_ITERATION_S = 1.0
"""The longest iteration of the watching loop. Any more time is taken as a pause of this process, not as silence."""
_REASON_WAIT_S = 0.5
"""The time for which a rank whose transfer has timed out waits to learn why the group ends."""
_LATE_REASON_WAIT_S = 5.0
"""The same wait after any other error of a transfer."""
_BEAT = b"\n"
_DRAINING_BEAT = b"\r"


class Heartbeats:
    """Watches the other ranks, and ends the group if one is silent for longer than `silence_s`."""

    def __init__(self, membership: Membership, silence_s: float, system: RankSystem) -> None:
        self.silence_s = silence_s
        self.idle_silence_s = 0.0
        """Replaces `silence_s` if it is longer. A thread that waits for a rank must then enforce its own deadline."""
        self.draining = False
        """Whether rank 0 is finishing its last requests. The other ranks learn it from the next heartbeat."""
        self._system = system
        self.reason: str | None = None
        """Why the group has ended, or None while it is alive."""
        self.rank_at_fault: int | None = None
        """The peer that has caused the end, as far as this rank can tell. Only rank 0 is connected to every rank."""
        self.computing: float | None = None
        """The time since which this rank has waited for NCCL, whose collectives have no timeout here, or None."""
        self.ended = system.flag()
        self._hosts = membership.hosts
        self._connections = membership.heartbeats
        self._listeners: list[Callable[[str], None]] = []
        self._lock = threading.Lock()
        self._socket_lock = threading.Lock()  # any thread may send the reason, and a TLS socket is not thread-safe
        self._heard: dict[int, float] = {}  # the time of each peer's last heartbeat
        self._began_s = system.now_s()
        self.expect_within(silence_s)
        for connection in self._connections:
            connection.socket.setblocking(False)
        self._join_thread = system.spawn(self._watch, "dspark-heartbeats")

    def name(self, rank: int) -> str:
        return f"rank {rank} on {self._hosts[rank]}"

    def expect_within(self, silence_s: float) -> None:
        """Set the silence that ends the group, and restart every peer's timer."""
        self._heard = {connection.peer: self._system.now_s() for connection in self._connections}
        self.silence_s = silence_s

    def measure_silence_s(self, rank: int) -> float:
        """Return the time since the last heartbeat of a rank."""
        return self._system.now_s() - self._heard[rank]

    def is_silent(self, rank: int) -> bool:
        """Return whether several heartbeats of a rank are missing, as when its machine sleeps or is cut off."""
        return self.measure_silence_s(rank) > _SILENT_AFTER_S

    def end_for_silence(self, rank: int, silence_s: float) -> None:
        """End the group because a rank has sent no heartbeat for this long."""
        self.end(f"{self.name(rank)} has been silent for {silence_s:g} s", rank)

    def on_end(self, listener: Callable[[str], None]) -> None:
        """Have `listener` called with the reason: in the thread that ends the group, or now if it has ended."""
        with self._lock:
            if (reason := self.reason) is None:
                self._listeners.append(listener)
                return
        listener(reason)

    def end(self, reason: str, rank_at_fault: int | None = None) -> None:
        """End the group on all ranks. Only the first call has an effect."""
        reason = printable_line(reason)
        with self._lock:
            if self.reason is not None:
                return
            self.rank_at_fault = rank_at_fault
            self.reason = reason
            self._send(reason[:1000].encode() + b"\n")
        self.ended.set()
        while self._listeners:
            self._listeners.pop(0)(reason)

    def await_reason(self, *, timed_out: bool) -> None:
        """Wait for the heartbeats to name the rank at fault. They always reveal a stopped or dead rank."""
        self.ended.wait(_REASON_WAIT_S if timed_out else _LATE_REASON_WAIT_S)

    def close(self) -> None:
        """Wait for the thread, and close the connections. Call `end` first."""
        self._join_thread()
        for connection in self._connections:
            connection.socket.close()

    def _send(self, data: bytes) -> None:
        for connection in self._connections:
            with self._socket_lock, suppress(OSError):  # `_read` detects a broken connection
                connection.socket.send(data)

    def _watch(self) -> None:
        next_beat_s = 0.0
        now_s = self._began_s
        resumed_s = -math.inf  # the end of this process's last pause, in which it has launched no collective
        with self._system.selector() as selector:
            for connection in self._connections:
                selector.register(connection.socket, selectors.EVENT_READ, (connection, bytearray()))
            while self.reason is None:
                # Read the clock before the sockets, so a rank that was itself paused sees the waiting heartbeats.
                previous_s = now_s
                now_s = self._system.now_s()
                if now_s - previous_s > _MAX_ITERATION_S:
                    self._discount_pause(now_s - previous_s - _MAX_ITERATION_S, now_s)
                    resumed_s = now_s
                if now_s >= next_beat_s:
                    self._send(_DRAINING_BEAT if self.draining else _BEAT)
                    next_beat_s = now_s + _BEAT_INTERVAL_S
                for key, _ in selector.select(next_beat_s - now_s) or selector.select(0):
                    self._read(*key.data)
                silence_s = self.silence_s
                max_silence_s = max(silence_s, self.idle_silence_s)
                for rank, last_heard_s in self._heard.items():
                    if now_s - last_heard_s > max_silence_s:
                        self.end_for_silence(rank, max_silence_s)
                computing_since_s = self.computing
                if computing_since_s is not None and now_s - max(computing_since_s, resumed_s) > silence_s:
                    self.end(
                        f"a collective did not end within {silence_s:g} s, though all ranks live: a GPU or a link hangs"
                    )

    def _discount_pause(self, pause_s: float, now_s: float) -> None:
        """Do not count this process's pause as silence. Ctrl-Z stops the other ranks as well."""
        heard = self._heard  # `expect_within` may replace it meanwhile
        for rank, heard_s in heard.items():
            heard[rank] = min(heard_s + pause_s, now_s)

    def _read(self, connection: RankConnection, line: bytearray) -> None:
        """Read a peer's heartbeats. Other bytes are its reason to end the group, and are collected in `line`."""
        try:
            with self._socket_lock:
                data = connection.socket.recv(1 << 16)
        except WOULD_BLOCK:  # a TLS record is incomplete, or holds no data
            return
        except OSError:
            data = b""
        self._heard[connection.peer] = self._system.now_s()
        if _DRAINING_BEAT in data:
            self.draining = True
        line += data if line else data.lstrip(_BEAT + _DRAINING_BEAT)
        if b"\n" in line or len(line) > MAX_LINE_CHARACTERS:
            reason = printable_line(line.partition(b"\n")[0].decode(errors="replace"))
            self.end(reason or f"{self.name(connection.peer)} has ended the group without a reason", connection.peer)
        elif not data:
            self.end(f"{self.name(connection.peer)} has died", connection.peer)
