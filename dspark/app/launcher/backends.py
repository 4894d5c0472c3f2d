"""The launch backends that reach a host's agent as a child process or through ssh.

The *agent* is the process that starts and probes the cluster's processes on one host. A backend only has to
start it, and to connect its stdin and stdout. Each connection also gets a `lifeline`: a helper process that tells the
agent whether a silent launcher is paused or dead.
"""

import asyncio
import os
import shlex
import sys
from contextlib import suppress
from typing import Protocol

from dspark.app.launcher import lifeline
from dspark.app.launcher.cluster import ClusterSpec, HostSpec
from dspark.errors import UserError

AGENT_MODULE = "dspark.app.launcher.agent"
CLOSE_S = 3.0
"""How long to wait for an agent to exit, both before and after killing it."""


class AgentChannel(Protocol):
    """An agent's stdin and stdout."""

    def write(self, line: bytes) -> None: ...

    async def read(self) -> bytes:
        """Return the next line. Raises UserError, with the reason, when the agent is gone."""
        ...

    async def close(self) -> None:
        """Tell the agent to end, if it can still be reached."""


class ProcessChannel:
    """The pipes of an agent's process, or of a process like ssh that connects to an agent."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._process = process
        self._input = process.stdin
        self._output = process.stdout
        self._lifeline: asyncio.subprocess.Process | None = None
        self._stderr_tail = b""
        self._stderr_reader = asyncio.create_task(self._read_stderr())

    @classmethod
    async def start(cls, argv: list[str]) -> ProcessChannel:
        """Start the command line `argv` with a lifeline, and return its channel. Raises UserError."""
        pipe = asyncio.subprocess.PIPE
        try:
            # A new session keeps Ctrl-C from the agents, which the launcher still needs for a clean stop.
            process = await asyncio.create_subprocess_exec(
                os.path.expanduser(argv[0]),
                *argv[1:],
                stdin=pipe,
                stdout=pipe,
                stderr=pipe,
                start_new_session=True,
                limit=1 << 22,  # the longest line, in bytes
            )
        except OSError as error:
            raise UserError(f"{argv[0]}: {error.strerror}") from None
        channel = cls(process)
        try:
            await channel._start_lifeline()
        except OSError as error:
            await channel.close()
            raise UserError(f"{sys.executable}: {error.strerror}") from None
        return channel

    async def _start_lifeline(self) -> None:
        """Start the lifeline process, with its stdout connected to the agent's stdin."""
        if self._input.is_closing():
            return  # the process has failed at once, and `read` says why
        # Ray's actors run on uvloop, which connects a child by sockets.
        connection = self._input.get_extra_info("pipe") or self._input.get_extra_info("socket")
        agent_stdin = os.dup(connection.fileno())
        try:
            self._lifeline = await asyncio.create_subprocess_exec(
                *(sys.executable, "-I", "-S", lifeline.__file__),
                stdin=asyncio.subprocess.PIPE,
                stdout=agent_stdin,
                stderr=asyncio.subprocess.DEVNULL,
                start_new_session=True,
            )
            os.set_blocking(agent_stdin, False)  # uvloop makes a child's output blocking, and with it our end
        finally:
            os.close(agent_stdin)

    async def _read_stderr(self) -> None:
        assert self._process.stderr is not None
        while chunk := await self._process.stderr.read(1 << 16):
            self._stderr_tail = (self._stderr_tail + chunk)[-2000:]

    def write(self, line: bytes) -> None:
        if not self._input.is_closing():
            self._input.write(line)

    async def read(self) -> bytes:
        if (line := await self._output.readline()).endswith(b"\n"):  # a reset may cut the last line
            return line
        await asyncio.wait([self._stderr_reader], timeout=1)
        last_lines = self._stderr_tail.decode("utf-8", "replace").strip().splitlines()[-2:]
        raise UserError(" ".join(last_lines) or "the connection to its agent has closed")

    async def close(self) -> None:
        self.write(lifeline.GOODBYE)
        self._input.close()
        if self._lifeline is not None:
            with suppress(ProcessLookupError):
                self._lifeline.kill()
            await self._lifeline.wait()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._process.wait(), CLOSE_S)
        with suppress(ProcessLookupError, TimeoutError):
            self._process.kill()
            await asyncio.wait_for(self._process.wait(), CLOSE_S)


class LaunchBackend:
    """The local launch backend, where every host is this machine, and the base class of the other backends.

    `hints` maps a host's name to the IP addresses by which a scheduler knows it. They help to choose its interface.
    """

    can_resume = False
    """Whether an agent outlives a broken connection, so that a new connection can resume its session."""

    def __init__(self, cluster: ClusterSpec) -> None:
        self.cluster = cluster
        self.hints: dict[str, list[str]] = {}

    async def allocate(self) -> None:
        """Allocate the hosts, if a scheduler manages them."""

    async def add_host(self, cluster: ClusterSpec, host: str) -> None:
        """Allocate another host, which `cluster` describes, for the running cluster. Raises UserError."""

    def release_host(self, host: str) -> None:
        """Release a host that no longer runs anything."""

    def words(self, host: HostSpec) -> list[str]:
        """Return the command that starts a host's agent."""
        return [host.python, "-P", "-m", AGENT_MODULE]

    async def connect(self, host: HostSpec) -> AgentChannel:
        """Start an agent on `host`, and return the channel to it. Raises UserError."""
        return await ProcessChannel.start(self.words(host))


class SshBackend(LaunchBackend):
    """Reaches agents through the system's ssh client, with the user's configuration, keys and known hosts."""

    can_resume = True

    def words(self, host: HostSpec) -> list[str]:
        python = "~/" + shlex.quote(host.python[2:]) if host.python.startswith("~/") else shlex.quote(host.python)
        *options, destination = map(os.path.expanduser, host.ssh)
        launcher_options = ["-T", "-o", "BatchMode=yes", "-o", "ConnectTimeout=10"]
        return ["ssh", *options, *launcher_options, "--", destination, python, "-P", "-m", AGENT_MODULE]
