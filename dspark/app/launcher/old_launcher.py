"""Makes up for a running launcher of release 0.7.0, which cannot restart the router without closing its port."""

from __future__ import annotations

import json
import os
import select
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import IO, Any
from urllib.parse import urlsplit

from dspark.app.launcher import stand_in, state
from dspark.app.launcher.backends import Backend, Ssh
from dspark.app.launcher.cluster import ROUTER, Cluster
from dspark.app.launcher.control import Control
from dspark.errors import UserError

START_TIMEOUT_S = 60.0
_QUIET_WAIT_S = 2.0
"""An idle launcher answers within this time."""
_RESTART_LOCK_FILE = "router-restart.lock"
_RESTART_LOCK_TIMEOUT_S = 300.0
_BACKENDS = {"local": Backend, "ssh": Ssh}
"""The backends on whose hosts a command can start a program without the launcher."""


@contextmanager
def take_turn(control: Control, role: str) -> Iterator[None]:
    """Run the block after all earlier restarts and rollouts, if it has an old launcher restart its router.

    A stand-in serves one restart, and the launcher is idle while it starts. A second command that began then would
    rely on the same stand-in, and its restart would have none. So a lock keeps it out until the block has ended.
    """
    record = control.status()
    if role != ROUTER or not _is_old_launcher(record):
        yield
        return
    with _lock_router_restart(control.folder.path / _RESTART_LOCK_FILE):
        _await_earlier_rollouts(control, record["file"])
        yield


def _lock_router_restart(path: Path) -> IO[bytes]:
    """Wait until no other command holds this lock, and return it. Raises UserError."""
    deadline_s = time.monotonic() + _RESTART_LOCK_TIMEOUT_S
    try:
        lock = state.lock(path)
        if lock is None:
            print("waiting for another `dspark restart router` to end", flush=True)
        while lock is None and time.monotonic() < deadline_s:
            lock = state.lock(path)  # each attempt waits for a moment
    except OSError as error:
        raise UserError(f"{path}: {error.strerror}: make that folder writable, or make room there") from None
    if lock is None:
        raise UserError("another `dspark restart router` still runs, so nothing was changed: try again after its end")
    return lock


def _await_earlier_rollouts(control: Control, cluster_file: str) -> None:
    """Wait for an old launcher's earlier rollouts.

    It queues them and does not record them, and a stand-in needs the router and the replicas that they leave behind.
    The request for a plan changes nothing, and is answered in its turn.
    """
    answer = control.folder.ask("plan", cluster_file)
    quiet_until = time.monotonic() + _QUIET_WAIT_S
    while not answer.exists() and control.is_alive():
        if time.monotonic() > quiet_until:
            print("waiting for the rollout that is in progress: `dspark logs launcher` shows it", flush=True)
            quiet_until = float("inf")
        time.sleep(state.POLL_S)
    answer.unlink(missing_ok=True)


@contextmanager
def keep_port_open(record: dict[str, Any], role: str, read_file: Callable[[Path, str], Cluster]) -> Iterator[None]:
    """Run a stand-in if the block has an old launcher restart its router. Only warn if that is not possible.

    `record` is the cluster's status, and `read_file` reads a cluster file for a backend.
    """
    if role != ROUTER or not _needs_stand_in(record):
        yield
        return
    with ExitStack() as stack:
        commands = None
        try:
            commands = _start_stand_in(record, read_file, stack)
            print("a stand-in serves the router's port, so the launcher's warning holds only for a new router of 0.7.0")
        except (UserError, OSError) as error:
            print(f"warning: connections will be refused while the router restarts, since no stand-in runs: {error}")
        try:
            yield
        except UserError:
            if commands is not None:
                with suppress(OSError):
                    commands.write(stand_in.CANCEL)
            raise


def _needs_stand_in(record: dict[str, Any]) -> bool:
    """Return whether a router runs under an old launcher."""
    is_router_running = record.get("replicas", {}).get(ROUTER, {}).get("state") == "running"
    return is_router_running and _is_old_launcher(record)


def _is_old_launcher(record: dict[str, Any]) -> bool:
    """Return whether a launcher runs that knows routers but no takeover.

    Routers came together with the plan, and the takeover with the abort.
    """
    verbs = record.get("verbs", ())
    return "plan" in verbs and "abort" not in verbs and record["state"] == "running"


def _start_stand_in(record: dict[str, Any], read_file: Callable[[Path, str], Cluster], stack: ExitStack) -> IO[bytes]:
    """Start the program on the router's host, and return its standard input. Raises UserError or OSError."""
    if record["backend"] not in _BACKENDS:
        raise UserError(f"it cannot be started through {record['backend']}")
    cluster = read_file(Path(record["file"]), record["backend"])
    router = record["replicas"][ROUTER]
    place = router["roles"][ROUTER]
    if cluster.router is None or place["host"] not in cluster.hosts:
        raise UserError(f"{cluster.file} no longer has this router")
    endpoint = urlsplit(router["address"])
    request = stand_in.Request(
        router_pid=place["pid"],
        host=cluster.router.option("--host") or endpoint.hostname,
        port=endpoint.port,
        replicas=[(one["seat"], one["address"]) for one in record["replicas"].values() if one["seat"] is not None],
        grace_s=cluster.deadlines.kill_s,
        env={**cluster.router.env, **cluster.hosts[place["host"]].env},
    )
    # It has the file's interpreter, so it does not start if that has 0.7.0, whose router cannot take the port from it.
    program, *words = _BACKENDS[record["backend"]](cluster).module_words(cluster.hosts[place["host"]], stand_in.MODULE)
    process = subprocess.Popen(
        [os.path.expanduser(program), *words],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        bufsize=0,
        start_new_session=True,  # Ctrl-C does not end the rollout
    )
    assert process.stdin is not None
    assert process.stdout is not None
    stack.enter_context(process.stdin)
    stack.enter_context(process.stdout)
    with suppress(BrokenPipeError):  # its output says why it has ended
        process.stdin.write(json.dumps(asdict(request)).encode() + b"\n")
    try:
        _await_ready(process.stdout)
    except UserError:
        process.kill()
        process.wait()
        raise
    return process.stdin


def _await_ready(output: IO[bytes]) -> None:
    """Return when the program is ready. Raise UserError with its last line if it ends, or stays silent."""
    text = ""
    deadline = time.monotonic() + START_TIMEOUT_S
    while stand_in.READY not in text:  # login scripts print lines too
        if not select.select([output], [], [], max(0, deadline - time.monotonic()))[0]:
            raise UserError(f"it has not started within {START_TIMEOUT_S:.0f} s")
        if not (more := output.read(4096)):
            raise UserError(text.strip().rpartition("\n")[2] or "it has ended")
        text += more.decode("utf-8", "replace")
