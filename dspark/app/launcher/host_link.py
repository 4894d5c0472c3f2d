"""The supervisor's end of the connection to one agent: calls, the roles' output, heartbeats, and connecting again."""

from __future__ import annotations

import asyncio
import itertools
import json
import signal
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from dspark.app.launcher.agent import PROTOCOL
from dspark.app.launcher.backends import Backend, Channel
from dspark.app.launcher.cluster import Host
from dspark.app.launcher.role_commands import Command
from dspark.errors import UserError


class Process:
    """A role on some host. `ended` gets the words that say how."""

    _numbers = itertools.count()

    def __init__(self, role: str, link: HostLink, log: Callable[[str, str], None]) -> None:
        self.role = role
        self.link = link
        self.log = log
        self.number = next(self._numbers)
        self.pid: int | None = None
        self.code: int | None = None
        self.tail: deque[str] = deque(maxlen=15)
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()


class HostLink:
    def __init__(self, host: Host, backend: Backend) -> None:
        self.host = host
        self.hello: dict[str, str] = {}
        self._backend = backend
        self._silence_s = backend.cluster.deadlines.host_s
        self._channel: Channel | None = None
        self._reader: asyncio.Task[None] | None = None
        self._why = "not connected"
        self._connecting = asyncio.Lock()
        self._ids = itertools.count()
        self._calls: dict[int, asyncio.Future[Any]] = {}
        self._processes: dict[int, Process] = {}
        self._held: dict[int, dict[str, object]] = {}

    @property
    def is_up(self) -> bool:
        return self._channel is not None

    async def connect(self) -> None:
        """Start an agent unless one runs; a new one takes the ports of the old. Raises UserError."""
        async with self._connecting:
            if self.is_up:
                return
            await self.close()
            self._channel = await self._backend.connect(self.host)
            self._reader = asyncio.create_task(self._read(self._channel))
            try:
                self.hello = await self.call(
                    "hello",
                    cluster=self._backend.cluster.name,
                    host=self.host.name,
                    directory=self.host.directory,
                    silence_s=self._silence_s,
                )
                for port in list(self._held.values()):
                    await self.call("hold", **port)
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
            raise UserError(self._why)
        number = next(self._ids)
        answer = self._calls[number] = asyncio.get_running_loop().create_future()
        self._channel.write(json.dumps({"id": number, "call": name, "with": arguments}).encode() + b"\n")
        try:
            message = await answer
        finally:
            del self._calls[number]
        if "error" in message:
            raise UserError(message["error"])
        return message["result"]

    async def hold(self, address: str, port: int, shared: bool) -> int:
        port = int(await self.call("hold", address=address, port=port, shared=shared))
        self._held[port] = {"address": address, "port": port, "shared": shared}
        return port

    def keep_only_ports(self, ports: Collection[int]) -> None:
        """Forget all other ports, so that a new agent does not insist on them."""
        self._held = {port: arguments for port, arguments in self._held.items() if port in ports}

    async def start(self, process: Process, command: Command) -> None:
        self._processes[process.number] = process
        process.pid = await self.call("start", number=process.number, words=command.words, env=command.env)

    async def _beat(self) -> None:
        with suppress(UserError):
            while True:
                await asyncio.sleep(min(1, self._silence_s / 4))
                await self.call("ping")

    async def _read(self, channel: Channel) -> None:
        beat = asyncio.create_task(self._beat())
        try:
            while True:
                async with asyncio.timeout(self._silence_s):
                    line = await channel.read()
                if line.startswith(b'{"agent"'):  # login scripts print lines too
                    self._take(json.loads(line))
        except (ValueError, TimeoutError) as error:
            self._why = str(error) or f"no answer for {self._silence_s} s"
        finally:
            beat.cancel()
            self._channel = None
            while self._processes:
                self._processes.popitem()[1].ended.set_result(f"is lost with its host: {self._why}")
            for answer in self._calls.values():
                if not answer.done():
                    answer.set_result({"error": self._why})
            await channel.close()

    def _take(self, message: dict[str, Any]) -> None:
        if message["agent"] != PROTOCOL:
            raise UserError("its dspark is of another release: install the launcher's there")
        if "id" in message:
            if (answer := self._calls.get(message["id"])) and not answer.done():
                answer.set_result(message)
        elif "exit" in message:
            ended = self._processes.pop(message["process"])
            code = message["exit"]
            ended.code = code
            how = f"with code {code}" if code >= 0 else f"by signal {-code} ({signal.strsignal(-code)})"
            ended.ended.set_result(f"ended {how}")
        elif process := self._processes.get(message["process"]):
            process.tail.append(message["line"])
            process.log(process.role, message["line"])
