"""Starts the replicas and the router of `--data-parallel-size` as child processes of this process.

That option reuses the cluster launcher, which normally asks an *agent* on each host, over a `HostLink`, to start each
process (*role*). `ChildLink` answers in the agent's place. So the children inherit the settings files that this process
has read, and each ends by itself when this process is killed.
"""

import asyncio
import logging
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from dspark.app import console
from dspark.app.launcher import probes
from dspark.app.launcher.backends import LaunchBackend
from dspark.app.launcher.cluster import ClusterSpec
from dspark.app.launcher.host_link import HostLink, RoleProcess
from dspark.app.launcher.role_commands import RoleCommand
from dspark.app.router import control
from dspark.errors import UserError
from dspark.process.children import handover
from dspark.process.children.child import Child
from dspark.process.output import logs
from dspark_proto.transports.settings_files import SettingsFile

logger = logging.getLogger(__name__)

CLEAN_UP_S = 30
"""The time that a replica gets after its drain, to save its caches and to stop its workers."""


class ChildLink(HostLink):
    """The link to the only host of `cluster`, which is this machine.

    `files` has the settings files that the children inherit. `cpus` maps a role's name to the logical CPUs to which the
    role is pinned.
    """

    def __init__(
        self,
        cluster: ClusterSpec,
        files: Mapping[str, SettingsFile],
        cpus: Mapping[str, Sequence[int]],
        load_deadline_s: float,
    ) -> None:
        (host,) = cluster.hosts.values()
        super().__init__(host, LaunchBackend(cluster))
        self.children: dict[str, Child] = {}
        """The latest process of each role."""
        self._files = files
        self._cpus = cpus
        self._load_deadline_s = load_deadline_s

    async def connect(self) -> None:
        """Do nothing, since this process is always there."""

    async def start(self, process: RoleProcess, command: RoleCommand) -> None:
        loop = asyncio.get_running_loop()

        def report_end() -> None:
            child.close_input()
            process.code = child.process.returncode
            process.ended.set_result(f"has ended ({child.explain_end()})")

        def on_end() -> None:
            with suppress(RuntimeError):  # the event loop has ended
                loop.call_soon_threadsafe(report_end)

        try:
            with _pinned(self._cpus.get(process.role, ())):
                child = handover.start_child(
                    command.argv,
                    self._files,
                    env=os.environ | command.env | {"PYTHONIOENCODING": "utf-8"},
                    stdin=subprocess.PIPE,
                    on_output=lambda line: console.say(logs.relayed(process.role, line)),
                    on_log=lambda line: console.note(logs.relayed(process.role, line)),
                    on_end=on_end,
                    load_deadline_s=self._load_deadline_s,
                )
        except (OSError, RuntimeError) as error:  # RuntimeError: no further thread can be started
            raise UserError(f"{process.role} cannot be started: {error}") from None
        process.pid = child.pid
        self.children[process.role] = child
        self._processes = {number: known for number, known in self._processes.items() if not known.ended.done()}
        self._processes[process.number] = process

    async def call(self, name: str, **arguments: Any) -> Any:
        """Answer a call that would go to the agent: "stop" a process, "look" at a URL, or "route" to a set of replicas.

        Other calls do nothing: the children have the same model names and API keys, and need no workers file.
        """
        if name == "stop" and (process := self._processes.get(arguments["number"])):
            self.children[process.role].drain(arguments["grace_s"] or CLEAN_UP_S)
            await asyncio.shield(process.ended)
        elif name == "look":
            return await asyncio.to_thread(probes.http_get, **arguments)
        elif name == "route":
            try:
                return await asyncio.to_thread(control.set_replicas, **arguments)
            except OSError as error:
                raise UserError(f"the router does not answer: {error}") from None
        return True if name == "token" else None  # "token" asks for a test request, which counts as passed


@contextmanager
def _pinned(cpus: Sequence[int]) -> Iterator[None]:
    """Pin this thread to `cpus`, if any, for the block, so that a child is pinned before it starts threads."""
    if sys.platform == "linux" and cpus:
        allowed_cpus = os.sched_getaffinity(0)
        try:
            os.sched_setaffinity(0, cpus)
        except OSError as error:  # a sandbox may forbid it, or the container may have been given other CPUs since
            logger.warning("a replica cannot be pinned to its cores: %s", error.strerror)
        try:
            yield
        finally:
            with suppress(OSError):
                os.sched_setaffinity(0, allowed_cpus)
    else:
        yield
