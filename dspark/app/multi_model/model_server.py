"""The gateway's handle on the child process that serves one model. `gateway_link` describes their messages.

Invariants: the child cannot download anything, and it ends by itself when the gateway is killed.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import subprocess
import threading
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import psutil

from dspark import system
from dspark.app import console
from dspark.app.instances import head_start
from dspark.app.multi_model import forwarding
from dspark.app.multi_model.discovery import OfferedModel
from dspark.app.options.settings import Joining
from dspark.process import handover, host_memory, logs
from dspark_proto.transports.settings_files import SettingsFile

STOP_TIMEOUT_S = 30.0
"""The time that a model server gets to save its caches and to stop its workers."""
_LAST_LINE_PREFIX = "dspark: "


class StartError(Exception):
    """A model server has ended or hung before it was ready. The text says why."""


def server_arguments(given: Sequence[str], model: OfferedModel, answers_folder: Path | None) -> list[str]:
    """Return the gateway's `given` arguments of `dspark serve`, completed for one model."""
    overrides = [f"--target={model.target}", f"--parent-pid={os.getpid()}", f"--join-listen={Joining.OFF}"]
    overrides += [f"--served-model-name={name}" for name in dict.fromkeys([*model.names, model.untagged_name])]
    overrides.append("--no-restart-group")  # the gateway starts a failed model again, when a request wants it
    if model.section and model.section.answers_folder:
        overrides.append(f"--answers-folder={model.section.answers_folder}")
    elif answers_folder:  # two servers cannot share one
        overrides.append(f"--answers-folder={answers_folder / quote(model.name, safe='')}")
    if given[-1] == "--":
        given = given[:-1]
    # The section's name comes first, because it must be known when --config is read.
    return [f"--gateway-model={model.section.name if model.section else ''}", *given, *overrides]


def measure_free_ram_bytes(servers: Collection[ModelServer]) -> int:
    """Return the RAM that will still be free when the caches of these servers, which grow with use, are full."""
    used_bytes = sum(min(server.measure_ram_bytes(), server.peak_ram_bytes) for server in servers)
    # In a container, `free_bytes` can be the limit, from which nothing in use has been subtracted.
    bytes_for_models = min(host_memory.free_bytes() + used_bytes, host_memory.free_bytes(steady=True))
    return max(bytes_for_models - sum(server.peak_ram_bytes for server in servers), 0)


class ModelServer:
    """A `dspark serve` with these `arguments`, which inherits the settings `files`. Create it in the event loop."""

    def __init__(
        self, model: OfferedModel, arguments: Sequence[str], files: Mapping[str, SettingsFile], deadline_s: float
    ) -> None:
        self.model = model
        self.peak_ram_bytes = 0
        self.address = forwarding.Address(port=0, secret=secrets.token_urlsafe())
        self.card: dict[str, Any] = {}
        """The model's entry in its own /v1/models."""
        self._deadline_s = deadline_s
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[str] = self._loop.create_future()
        """Why the process has ended, once it has."""
        self._replies: asyncio.Queue[dict[str, Any] | None] = asyncio.Queue()
        self._last_line = ""
        self._is_terminated = False
        self.process = handover.start_child(
            [*head_start.SERVE_COMMAND, *arguments],
            files,
            env=os.environ | {"PYTHONIOENCODING": "utf-8", "HF_HUB_OFFLINE": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        threading.Thread(target=self._watch_process, name="dspark-model", daemon=True).start()

    async def fits_beside(self, others: Collection[ModelServer]) -> bool:
        """Have the model plan with the memory that the `others` leave, and return whether that is sufficient."""
        fit = await self._ask({"free_ram_bytes": measure_free_ram_bytes(others)})
        self.peak_ram_bytes = fit["peak_ram_bytes"]
        return bool(fit["is_sufficient"])

    async def load(self) -> None:
        """Load the model by its latest plan. Raises StartError or OSError."""
        reply = await self._ask({"secret": self.address.secret})
        self.address = self.address._replace(port=reply["port"])
        self.card = json.loads(await forwarding.fetch(self.address, "/v1/models", self._deadline_s))["data"][0]

    def terminate(self) -> None:
        """Ask the process to end. Only one signal is sent, since a second would cut its clean-up short."""
        if not self._is_terminated:
            self._is_terminated = True
            self.process.terminate()
            assert self.process.stdin is not None
            with suppress(OSError):  # on Windows, no signal interrupts its wait for a message
                self.process.stdin.close()

    def stop(self) -> None:
        """Terminate the process, and kill it if it has not ended after `STOP_TIMEOUT_S`."""
        self.terminate()
        self._loop.call_later(STOP_TIMEOUT_S, self.process.kill)

    def measure_ram_bytes(self) -> int:
        """Return the RAM of the process and its workers, without mapped files, which Linux counts as available."""
        size_bytes = 0
        with suppress(psutil.Error):
            server = psutil.Process(self.process.pid)
            for process in [server, *server.children(recursive=True)]:
                usage = process.memory_info()
                size_bytes += usage.rss - getattr(usage, "shared", 0)
        return size_bytes

    async def _ask(self, message: Mapping[str, object]) -> dict[str, Any]:
        assert self.process.stdin is not None
        with suppress(OSError, ValueError):  # the process has ended, which the reply shows
            os.write(self.process.stdin.fileno(), f"{json.dumps(message)}\n".encode())
        try:
            reply = await asyncio.wait_for(self._replies.get(), self._deadline_s)
        except TimeoutError:
            raise StartError(f"it did not load within {self._deadline_s:g} s: raise --load-deadline-s") from None
        if reply is None:
            raise StartError(self.ended.result())
        return reply

    def _watch_process(self) -> None:
        """Pass the process's replies, and then its end, to the event loop."""
        log_reader = threading.Thread(target=self._relay_log, name="dspark-model-log", daemon=True)
        log_reader.start()
        assert self.process.stdout is not None
        with suppress(RuntimeError), self.process.stdout:  # the loop closes first when the gateway stops
            for line in self.process.stdout:
                with suppress(ValueError):  # a library has printed something during its import
                    self._loop.call_soon_threadsafe(self._replies.put_nowait, json.loads(line))
            status = self.process.wait()
            log_reader.join(logs.FLUSH_S)
            reason = system.describe_crash(status) or self._last_line or f"exit status {status}"
            self._loop.call_soon_threadsafe(self._report_end, reason)

    def _report_end(self, reason: str) -> None:
        self.ended.set_result(reason)
        self._replies.put_nowait(None)

    def _relay_log(self) -> None:
        assert self.process.stderr is not None
        with self.process.stderr:
            for raw_line in self.process.stderr:
                line = raw_line.decode(errors="replace").rstrip()
                message = logs.message_of(line)
                if message.startswith(_LAST_LINE_PREFIX):
                    self._last_line = message.removeprefix(_LAST_LINE_PREFIX)
                with suppress(OSError):  # if a closed log ended this thread, the child could write no more
                    console.note(logs.relayed(self.model.name, line))
