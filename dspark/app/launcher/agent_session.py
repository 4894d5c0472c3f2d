"""The agent's end of its session with a launcher. Over ssh, a session outlives the connection that began it.

The *agent* is the process that starts and probes a cluster's processes on one host, as the launcher tells it to.

The session ends when the launcher says goodbye, or has been silent for `silence_s`. A helper process, the
`lifeline`, keeps sending for a paused launcher, and says goodbye for a dead launcher. A bare EOF ends the session too,
unless the launcher has called `allow_resume`.

To resume, the launcher starts a second agent and sends it `resume` as the first call. That process only copies bytes
between its stdio and a Unix socket of the first agent. Nothing is lost or done twice across connections:

- The agent numbers its messages, and keeps each until the field `received` of some call acknowledges it.
- The launcher resends unanswered calls. Their ids increase, so the agent skips duplicates.
"""

import hmac
import json
import os
import secrets
import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, suppress
from pathlib import Path
from typing import Any

from dspark.app.launcher import lifeline, protocol
from dspark.app.launcher.awake_clock import AwakeClock
from dspark.process.health.progress import TICK_S

READ_BYTES = 1 << 16
RESUME_TIMEOUT_S = 5.0
"""How long a process that has connected to the Unix socket may take to send `resume`."""
AGENT_GONE = "its agent has ended"

AgentMessage = dict[str, Any]


def encode(message: AgentMessage) -> bytes:
    """Return a message as a line of JSON, with the protocol's version in the field `agent`."""
    return json.dumps({"agent": protocol.VERSION, **message}).encode() + b"\n"


def in_thread(function: Callable[..., object], *arguments: object) -> threading.Thread:
    """Start `function` in a daemon thread, and return that thread."""
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _write_stdout(data: bytes) -> None:
    while data:
        data = data[os.write(1, data) :]


def _remove(file: Path) -> None:
    with suppress(OSError):
        file.unlink()


class _LauncherConnection:
    """A connection to the launcher: the agent's stdio, or the socket `peer` of a process that resumes."""

    def __init__(self, peer: socket.socket | None = None) -> None:
        self._peer = peer
        self._partial_line = b""

    def fileno(self) -> int:
        return self._peer.fileno() if self._peer else 0  # stdin

    def read(self) -> bytes:
        """Return the bytes that have arrived, or no bytes at EOF."""
        try:
            return os.read(self.fileno(), READ_BYTES)
        except OSError:
            return b""

    def split_calls(self, data: bytes) -> list[AgentMessage]:
        """Return the calls that `data` completes, without the lifeline's heartbeats."""
        *lines, self._partial_line = (self._partial_line + data.replace(lifeline.ALIVE, b"")).split(b"\n")
        return [json.loads(line) for line in lines]

    def write(self, data: bytes) -> None:
        if self._peer:
            self._peer.sendall(data)
        else:
            _write_stdout(data)

    def hang_up(self) -> None:
        if self._peer:
            with suppress(OSError):
                self._peer.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        if self._peer:
            self._peer.close()


class AgentSession:
    """Yields the launcher's calls, and delivers messages to it. Any thread may `send`, and that never blocks."""

    def __init__(self) -> None:
        self.silence_s = 600.0
        self._connection: _LauncherConnection | None = _LauncherConnection()
        self._condition = threading.Condition()
        self._unsent: deque[AgentMessage] = deque()
        self._unacknowledged: deque[AgentMessage] = deque()
        self._message_count = 0
        self._last_call_id = -1
        self._listener: socket.socket | None = None
        self._cleanup = ExitStack()
        self._token = secrets.token_hex()

    @property
    def backlog(self) -> int:
        """The number of messages that are unsent or unacknowledged."""
        return len(self._unsent) + len(self._unacknowledged)

    def send(self, message: AgentMessage) -> None:
        with self._condition:
            self._message_count += 1
            self._unsent.append({**message, "serial": self._message_count})
            self._condition.notify_all()

    def allow_resume(self, path: str) -> str:
        """Listen for later connections at `path`, and return the token that they must present."""
        file = Path(path)
        file.unlink(missing_ok=True)  # it is stale, since this agent holds the host's lock
        listener = self._cleanup.enter_context(socket.socket(socket.AF_UNIX))
        with chdir(file.parent):  # a Unix socket's path is limited to about 100 bytes
            listener.bind(file.name)
        self._cleanup.callback(_remove, file)
        file.chmod(0o600)
        listener.listen()
        self._listener = listener
        return self._token

    def calls(self) -> Iterator[AgentMessage]:
        """Yield each call once, until the session ends."""
        with suppress(OSError):
            _write_stdout(b"\n")  # a login script may have printed text without a newline
        in_thread(self._keep_sending, self._connection)
        clock = AwakeClock()
        last_heard_at_s = clock.now_s()
        with self._cleanup:
            while (self._connection or self._listener) and clock.now_s() - last_heard_at_s < self.silence_s:
                sources = [source for source in (self._connection, self._listener) if source]
                readable_sources = select.select(sources, [], [], min(TICK_S, self.silence_s))[0]
                if self._connection and self._connection in readable_sources:
                    data = self._connection.read()
                    if lifeline.GOODBYE in data:
                        return
                    if not data:
                        self._switch_to(None)
                        continue
                    last_heard_at_s = clock.now_s()
                    yield from self._skip_duplicates(self._connection.split_calls(data))
                elif self._listener and readable_sources and self._accept(self._listener):
                    last_heard_at_s = clock.now_s()

    def _skip_duplicates(self, calls: list[AgentMessage]) -> Iterator[AgentMessage]:
        """Apply the acknowledgements in `calls`, and yield each call that is no duplicate."""
        for call in calls:
            self._acknowledge_up_to(call.get("received", 0))
            if call["id"] > self._last_call_id:
                self._last_call_id = call["id"]
                yield call

    def _acknowledge_up_to(self, serial: int) -> None:
        with self._condition:
            while self._unacknowledged and self._unacknowledged[0]["serial"] <= serial:
                self._unacknowledged.popleft()

    def _accept(self, listener: socket.socket) -> bool:
        """Accept a connection, resume the session on it if the peer has the token, and return whether it did."""
        peer, _ = listener.accept()
        try:
            peer.settimeout(RESUME_TIMEOUT_S)
            with peer.makefile("rb", buffering=0) as lines:
                call = json.loads(lines.readline(READ_BYTES))
            peer.settimeout(None)
            if not hmac.compare_digest(call["with"]["token"], self._token):
                peer.sendall(encode({"id": call["id"], "error": AGENT_GONE}))  # the caller belongs to another launch
                peer.close()
                return False
        except OSError, ValueError, LookupError, TypeError:
            peer.close()
            return False
        connection = _LauncherConnection(peer)
        self._acknowledge_up_to(call["received"])
        self._switch_to(connection)
        in_thread(self._keep_sending, connection, encode({"id": call["id"], "result": None}))
        return True

    def _switch_to(self, connection: _LauncherConnection | None) -> None:
        if self._connection:
            self._connection.hang_up()
        with self._condition:
            self._connection = connection
            if connection:
                self._unsent.extendleft(reversed(self._unacknowledged))
                self._unacknowledged.clear()
            self._condition.notify_all()

    def _keep_sending(self, connection: _LauncherConnection, greeting: bytes = b"") -> None:
        """Send the queued messages. Each connection has a thread, since a write to a dead peer may block forever."""
        with suppress(OSError):
            connection.write(greeting)
            while message := self._take_unsent(connection):
                connection.write(encode(message))
        with self._condition:
            self._condition.wait_for(lambda: self._connection is not connection)
        connection.close()

    def _take_unsent(self, connection: _LauncherConnection) -> AgentMessage | None:
        """Wait for the next message, or return None when `connection` has been replaced."""
        with self._condition:
            self._condition.wait_for(lambda: self._unsent or self._connection is not connection)
            if self._connection is not connection:
                return None
            message = self._unsent.popleft()
            if self._listener:
                self._unacknowledged.append(message)
            return message


def forward_to_first_agent(call: AgentMessage) -> None:
    """Carry out a `resume`: copy bytes between stdio and the agent that has the roles, until either side ends."""
    file = Path(call["with"]["path"])
    with socket.socket(socket.AF_UNIX) as agent:
        try:
            with chdir(file.parent):
                agent.connect(file.name)
            agent.sendall(json.dumps(call).encode() + b"\n")
        except OSError:
            _write_stdout(encode({"id": call["id"], "error": AGENT_GONE}))
            return

        def copy_calls() -> None:
            with suppress(OSError):
                while data := os.read(0, READ_BYTES):
                    agent.sendall(data)
            with suppress(OSError):
                agent.shutdown(socket.SHUT_WR)

        in_thread(copy_calls)
        with suppress(OSError):
            while data := agent.recv(READ_BYTES):
                _write_stdout(data)
