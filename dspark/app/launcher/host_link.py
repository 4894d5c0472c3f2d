"""The launcher's end of the session with an agent: calls, the roles' output, heartbeats, and reconnection.

The *agent* is the launcher's process on a host, which starts and probes the cluster's processes (*roles*) there.

A host is lost when nothing has come from it for `deadlines.host_s`, or when its agent has ended. Until then, a broken
ssh connection is replaced, and callers notice only a delay. `agent_session` describes the protocol.
"""

import asyncio
import itertools
import json
import signal
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import AsyncExitStack, suppress
from typing import Any

from dspark.app.launcher import protocol
from dspark.app.launcher.backends import AgentChannel, LaunchBackend
from dspark.app.launcher.cluster import GENERATED, HostSpec
from dspark.app.launcher.role_commands import HostSite, RoleCommand
from dspark.errors import UserError

RESUME_INTERVAL_S = 1.0
SILENT_AFTER_S = 10.0
"""The silence after which the state of a host's roles is shown as unknown."""


class RoleProcess:
    """A role's process on a host. `log` is called with the role's name and each line of its output."""

    _numbers = itertools.count()

    def __init__(self, role: str, link: HostLink, log: Callable[[str, str], None]) -> None:
        self.role = role
        self.link = link
        self.log = log
        self.number = next(self._numbers)  # identifies the process to the agent
        self.pid: int | None = None
        self.release: str | None = None  # the version of its dspark, which is known soon after its start
        self.code: int | None = None  # the exit code
        self.tail: deque[str] = deque(maxlen=15)  # the last lines of output
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()  # resolves to how it ended


class HostLink:
    """The link to a host. `is_up` stays true while a broken connection is being replaced."""

    def __init__(self, host: HostSpec, backend: LaunchBackend) -> None:
        self.host = host
        self.hello: dict[str, str] = {}
        """The agent's answer to `hello`: its dspark `version`, and its `state`, `directory` and `home` folders."""
        self._backend = backend
        self._max_silence_s = backend.cluster.deadlines.host_s
        self._channel: AgentChannel | None = None
        self._reader: asyncio.Task[None] | None = None
        self._down_reason = "not connected"
        self._connect_lock = asyncio.Lock()
        self._call_ids = itertools.count()
        self._pending_replies: dict[int, asyncio.Future[Any]] = {}
        self._calls_to_resend: dict[int, bytes] = {}
        self._received_serial = 0
        self._resume_arguments: dict[str, str] | None = None
        self._reconnecting_reason = ""
        self._last_heard_at_s = 0.0
        self._processes: dict[int, RoleProcess] = {}
        self._held_ports: dict[int, dict[str, object]] = {}
        self._release_lookups: set[asyncio.Task[None]] = set()
        self.sent_keys: dict[str, str] = {}
        """The text of each generated key that the host has, by file name."""

    @property
    def is_up(self) -> bool:
        return self._channel is not None

    @property
    def unknown_reason(self) -> str:
        """Why the state of this host's roles is unknown, although the host is not lost yet. It is empty otherwise."""
        if not self.is_up:
            return ""
        if not self._reconnecting_reason and _now_s() - self._last_heard_at_s > SILENT_AFTER_S:
            return "it does not answer"
        return self._reconnecting_reason

    async def connect(self) -> None:
        """Start an agent unless it is running. A new agent reserves the old agent's ports. Raises UserError."""
        async with self._connect_lock:
            if self.is_up:
                return
            await self.close()
            self._channel = await self._backend.connect(self.host)
            self._last_heard_at_s = _now_s()
            self._reader = asyncio.create_task(self._keep_session(self._channel))
            try:
                self.hello = await self.call(
                    "hello",
                    cluster=self._backend.cluster.name,
                    host=self.host.name,
                    directory=self.host.directory,
                    silence_s=self._max_silence_s,
                )
                if self._backend.can_resume:
                    path = f"{self.hello['state']}/{self.host.name}.socket"
                    self._resume_arguments = {"path": path, "token": await self.call("allow_resume", path=path)}
                for hold_arguments in list(self._held_ports.values()):
                    await self.call("hold", **hold_arguments)
                await self.call("hand_over")
            except BaseException:
                await self.close()
                raise

    async def close(self) -> None:
        if self._reader is not None:
            if self.is_up:
                self._reader.cancel()
            await asyncio.wait([self._reader])

    async def call(self, name: str, **arguments: object) -> Any:
        """Call the agent and return its result. Raise UserError with the agent's error, or with why it is gone."""
        if self._channel is None:
            raise UserError(self._down_reason)
        call_id = next(self._call_ids)
        reply = self._pending_replies[call_id] = asyncio.get_running_loop().create_future()
        self._calls_to_resend[call_id] = self._encode_call(call_id, name, arguments)
        if not self._reconnecting_reason:
            self._channel.write(self._calls_to_resend[call_id])
        try:
            message = await reply
        finally:
            del self._pending_replies[call_id]
        if "error" in message:
            raise UserError(message["error"])
        return message["result"]

    def _encode_call(self, call_id: int, name: str, arguments: Mapping[str, object]) -> bytes:
        call = {"id": call_id, "call": name, "with": arguments, "received": self._received_serial}
        return json.dumps(call).encode() + b"\n"

    def expanded(self, word: str) -> str:
        """Expand `~/` and the generated keys' folder in a path of the cluster file. The host must have connected."""
        return HostSite(address="", state=self.hello["state"], home=self.hello["home"]).expanded(word)

    async def send_key(self, file_name: str, text: str) -> None:
        """Give the host a private copy of a generated key. Raises UserError."""
        await self.call("write_key", path=self.expanded(f"{GENERATED}/{file_name}"), text=text)
        self.sent_keys[file_name] = text

    async def reserve_port(self, address: str, port: int, shared: bool) -> int:
        """Have the agent reserve a port, or any free port for 0, and return it. A later agent reserves it again."""
        port = int(await self.call("hold", address=address, port=port, shared=shared))
        self._held_ports[port] = {"address": address, "port": port, "shared": shared}
        return port

    def keep_only_ports(self, ports: Collection[int]) -> None:
        """Forget all other ports, so that a new agent does not try to reserve them."""
        self._held_ports = {port: arguments for port, arguments in self._held_ports.items() if port in ports}

    async def start(self, process: RoleProcess, command: RoleCommand) -> None:
        """Have the agent start a role's process, and set its `pid`. Raises UserError."""
        if self.is_up:
            self._processes[process.number] = process
        else:  # the call fails, and there is nothing to stop
            process.ended.set_result("was not started")
        process.pid = await self.call("start", number=process.number, words=command.argv, env=command.env)
        lookup = asyncio.create_task(self._look_up_release(process, command))  # the start does not wait for it
        self._release_lookups.add(lookup)
        lookup.add_done_callback(self._release_lookups.discard)

    async def _look_up_release(self, process: RoleProcess, command: RoleCommand) -> None:
        with suppress(UserError):  # the role's own failure says more
            process.release = await self.call("release", python=command.argv[0], env=command.env)

    async def _send_heartbeats(self) -> None:
        with suppress(UserError):
            while True:
                await asyncio.sleep(min(1, self._max_silence_s / 4))
                await self.call("ping")

    async def _keep_session(self, channel: AgentChannel) -> None:
        """Handle the agent's messages until the host is lost, and then fail all pending calls and processes."""
        heartbeat_task = asyncio.create_task(self._send_heartbeats())
        try:
            while True:
                try:
                    self._handle_message(await self._read_message(channel))
                except UserError as error:
                    if self._resume_arguments is None:
                        raise
                    self._reconnecting_reason = str(error)
                    await channel.close()
                    channel = await self._resume(self._resume_arguments)
                    self._channel = channel
                    self._reconnecting_reason = ""
                    for line in self._calls_to_resend.values():
                        channel.write(line)
        except (ValueError, TimeoutError) as error:
            silence = f"no answer from {self.host.name} for {self._max_silence_s} s"
            self._down_reason = str(error) or self._reconnecting_reason or silence
        finally:
            heartbeat_task.cancel()
            self._channel = None
            self._resume_arguments = None
            self._reconnecting_reason = ""
            self._received_serial = 0
            self._calls_to_resend.clear()
            while self._processes:
                self._processes.popitem()[1].ended.set_result(f"is lost with its host: {self._down_reason}")
            for answer in self._pending_replies.values():
                if not answer.done():
                    answer.set_result({"error": self._down_reason})
            await channel.close()

    async def _read_message(self, channel: AgentChannel) -> dict[str, Any]:
        """Return the next message. Raise UserError if the connection ends, and TimeoutError if the host is lost."""
        async with asyncio.timeout_at(self._last_heard_at_s + self._max_silence_s):
            while not (line := await channel.read()).startswith(b'{"agent"'):  # login scripts print lines too
                pass
        self._last_heard_at_s = _now_s()
        return dict(json.loads(line))

    async def _resume(self, arguments: Mapping[str, str]) -> AgentChannel:
        """Return a new connection to the running agent. Raises UserError if it has ended, or TimeoutError."""
        while _now_s() < self._last_heard_at_s + self._max_silence_s:
            async with AsyncExitStack() as unless_resumed:
                try:
                    channel = await self._backend.connect(self.host)
                    unless_resumed.push_async_callback(channel.close)
                    channel.write(self._encode_call(next(self._call_ids), "resume", arguments))
                    answer = await self._read_message(channel)
                except UserError as error:
                    self._reconnecting_reason = str(error)
                else:
                    if "error" in answer:
                        raise UserError(answer["error"])
                    unless_resumed.pop_all()
                    return channel
            await asyncio.sleep(RESUME_INTERVAL_S)
        raise TimeoutError

    def _handle_message(self, message: dict[str, Any]) -> None:
        if message["agent"] != protocol.VERSION:
            raise UserError(protocol.OTHER_VERSION)
        self._received_serial = message.get("serial", 0)
        if "id" in message:
            self._calls_to_resend.pop(message["id"], None)
            if (answer := self._pending_replies.get(message["id"])) and not answer.done():
                answer.set_result(message)
        elif "exit" in message:
            ended_process = self._processes.pop(message["process"])
            exit_code = message["exit"]
            ended_process.code = exit_code
            if exit_code >= 0:
                ended_process.ended.set_result(f"ended with code {exit_code}")
            else:
                ended_process.ended.set_result(f"ended by signal {-exit_code} ({signal.strsignal(-exit_code)})")
        elif process := self._processes.get(message["process"]):
            process.tail.append(message["line"])
            process.log(process.role, message["line"])


def _now_s() -> float:
    """Return the event loop's time, which in the launcher excludes the time that it was suspended."""
    return asyncio.get_running_loop().time()
