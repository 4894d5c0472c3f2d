"""Starts and controls the child `dspark serve` that serves one model for a multi-model server (the *gateway*).

The child first *plans* its memory, as often as the gateway asks, and loads only once the gateway has made room for it.
`gateway_link` describes their messages. A *section* is the model's entry in the --config file.

Invariants: the child cannot download anything, and it ends by itself when the gateway is killed.
"""

import asyncio
import json
import os
import secrets
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import psutil

from dspark.app import console
from dspark.app.instances import head_start
from dspark.app.multi_model import forwarding, load_progress
from dspark.app.multi_model.discovery import OfferedModel
from dspark.hub.stores import STORED_TARGET_VARIABLE
from dspark.process.children import handover
from dspark.process.health import progress
from dspark.process.memory import host_memory
from dspark.process.output import logs
from dspark.startup.settings import JoiningOptions
from dspark_proto.transports.settings_files import SettingsFile

STOP_TIMEOUT_S = 30.0
"""The time that a model server gets to save its caches and to stop its workers."""
DESCRIBING_PATHS = ("/props", "/tokenizer_info")
"""The routes whose answers do not change while a model is loaded."""
_DESCRIBING_TIMEOUT_S = 5.0


class ModelServerStartError(Exception):
    """A model server has ended or hung before it was ready. The text says why."""


def server_arguments(gateway_arguments: Sequence[str], model: OfferedModel, answers_folder: Path | None) -> list[str]:
    """Return the gateway's arguments of `dspark serve`, completed for one model."""
    overrides = [f"--target={model.target}", f"--parent-pid={os.getpid()}", f"--join-listen={JoiningOptions.OFF}"]
    overrides += [f"--served-model-name={name}" for name in dict.fromkeys(model.names)]
    overrides.append("--no-restart-group")  # the gateway starts a failed model again, when a request wants it
    if model.section and model.section.answers_folder:
        overrides.append(f"--answers-folder={model.section.answers_folder}")
    elif answers_folder:  # two servers cannot share a folder
        overrides.append(f"--answers-folder={answers_folder / quote(model.name, safe='')}")
    if gateway_arguments[-1] == "--":
        gateway_arguments = gateway_arguments[:-1]
    # The section's name comes first, because it must be known when --config is read.
    return [f"--gateway-model={model.section.name if model.section else ''}", *gateway_arguments, *overrides]


def measure_free_ram_bytes(servers: Collection[ModelServer]) -> int:
    """Return the RAM that will still be free when the caches of these servers, which grow with use, are full."""
    used_bytes = sum(min(server.measure_ram_bytes(), server.peak_ram_bytes) for server in servers)
    # In a container, `free_bytes` can be the limit, from which nothing in use has been subtracted.
    bytes_for_models = min(host_memory.free_bytes() + used_bytes, host_memory.free_bytes(steady=True))
    return max(bytes_for_models - sum(server.peak_ram_bytes for server in servers), 0)


class ModelServer:
    """A `dspark serve` with these `arguments`, which inherits the settings `files`. Create it in the event loop.

    `deadline_s` is how long the child may take for each plan, and for its load.
    """

    def __init__(
        self, model: OfferedModel, arguments: Sequence[str], files: Mapping[str, SettingsFile], deadline_s: float
    ) -> None:
        self.model = model
        self.peak_ram_bytes = 0
        self.uses_vram = False
        self.address = forwarding.ModelServerAddress(port=0, secret=secrets.token_urlsafe())
        self.card: dict[str, Any] = {}
        """The model's entry in the child's /v1/models."""
        self.descriptions: dict[str, bytes] = {}
        """The bodies of its answers on the `DESCRIBING_PATHS`."""
        self.is_stalled = False
        """Whether its start seems to hang. It may recover, so it is ended only if another model needs its memory."""
        self.on_stall: Callable[[], None] = lambda: None
        self._deadline_s = deadline_s
        self._loop = asyncio.get_running_loop()
        self.ended: asyncio.Future[str | None] = self._loop.create_future()
        """Why the process has failed, once it has ended. It is None after an orderly stop."""
        self._replies: asyncio.Queue[dict[str, Any] | None] = asyncio.Queue()
        variables = {"PYTHONIOENCODING": "utf-8", "HF_HUB_OFFLINE": "1", STORED_TARGET_VARIABLE: model.target}
        self.child = handover.start_child(
            [*head_start.SERVE_COMMAND, *arguments],
            files,
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            on_output=self._receive_reply,
            on_log=lambda line: console.note(logs.relayed(model.name, line)),
            on_end=lambda: self._call_in_loop(self._report_end),
        )

    @property
    def is_serving(self) -> bool:
        """Whether it takes new requests. It does not if it hangs, or has got a signal."""
        return self.child.is_available

    @property
    def was_terminated(self) -> bool:
        """Whether SIGTERM has ended the process, which is no failure of its model."""
        return self.child.process.returncode in (-signal.SIGTERM, 128 + signal.SIGTERM)

    async def fits_beside(self, others: Collection[ModelServer]) -> bool:
        """Ask the child whether its model fits into the memory that the `others` leave.

        Before its first plan, it checks everything that needs no weights. Raises ModelServerStartError.
        """
        fit = await self._ask({"free_ram_bytes": measure_free_ram_bytes(others)})
        self.peak_ram_bytes = fit["peak_ram_bytes"]
        self.uses_vram = fit["uses_vram"]
        return bool(fit["is_sufficient"])

    async def load(self) -> None:
        """Load the model by its latest plan. Raises ModelServerStartError or OSError."""
        reply = await self._ask({"secret": self.address.secret})
        self.address = self.address._replace(port=reply["port"])
        self.card = json.loads(await forwarding.fetch(self.address, "/v1/models", self._deadline_s))["data"][0]
        if self.model.summary.is_embedding_model:  # it has none of the `DESCRIBING_PATHS`
            return
        with suppress(OSError):  # the first request explains a failed server
            for path in DESCRIBING_PATHS:
                self.descriptions[path] = await forwarding.fetch(self.address, path, _DESCRIBING_TIMEOUT_S)

    def stop(self) -> None:
        """Have the process end its requests and exit. It is killed if it still runs after `STOP_TIMEOUT_S`."""
        self.child.drain(STOP_TIMEOUT_S)
        self.child.close_input()  # on Windows, this also ends its wait for a message, which no signal does

    def abandon(self, reason: str) -> None:
        """Kill a process whose start hangs. The start then fails with `reason`."""
        self.child.hang = reason
        self.child.kill()

    def measure_ram_bytes(self) -> int:
        """Return the RAM of the process and its workers, without mapped files, which Linux counts as available."""
        size_bytes = 0
        with suppress(psutil.Error):
            for process in self._list_processes():
                usage = process.memory_info()
                size_bytes += usage.rss - getattr(usage, "shared", 0)
        return size_bytes

    def _list_processes(self) -> list[psutil.Process]:
        with suppress(psutil.Error):
            server = psutil.Process(self.child.pid)
            return [server, *server.children(recursive=True)]
        return []

    async def _ask(self, message: Mapping[str, object]) -> dict[str, Any]:
        assert self.child.process.stdin is not None
        with suppress(OSError, ValueError):  # the process has ended, which the reply shows
            os.write(self.child.process.stdin.fileno(), f"{json.dumps(message)}\n".encode())
        watch_task = asyncio.create_task(self._watch_start())
        try:
            reply = await self._replies.get()
        finally:
            watch_task.cancel()
            self.is_stalled = False
        if reply is None:
            raise ModelServerStartError(self.child.explain_end())
        return reply

    async def _watch_start(self) -> None:
        """Keep `is_stalled` up to date while the process owes a reply, and kill it at the deadline."""
        wait_timer = progress.StallTimer(time.monotonic())
        progress_tracker = load_progress.LoadProgress(time.monotonic())
        while wait_timer.duration_s < self._deadline_s:
            await asyncio.sleep(progress.TICK_S)
            wait_timer.sample(time.monotonic(), None)
            usage = load_progress.measure_usage(self._list_processes())
            progress_tracker.sample(time.monotonic(), usage, self.child.progress_deadline_s)
            was_stalled = self.is_stalled
            self.is_stalled = progress_tracker.is_stalled
            if self.is_stalled and not was_stalled:
                self.on_stall()
        self.abandon(f"it did not load within {self._deadline_s:g} s: raise --load-deadline-s")

    def _receive_reply(self, line: str) -> None:
        with suppress(ValueError):  # a library has printed something during its import
            reply = json.loads(line)
            self._call_in_loop(lambda: self._replies.put_nowait(reply))

    def _call_in_loop(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop closes first when the gateway stops
            self._loop.call_soon_threadsafe(function)

    def _report_end(self) -> None:
        self.child.close_input()
        is_orderly = self.child.is_stopping and self.child.process.returncode == 0
        self.ended.set_result(None if is_orderly else self.child.explain_end())
        self._replies.put_nowait(None)
