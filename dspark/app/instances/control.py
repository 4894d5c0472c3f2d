"""Implements `dspark logs` and `dspark stop` for the servers of `dspark serve`.

Each server has a folder in `registry`. `stop` creates a stop file there, which the server polls for, and then waits
until the server's file lock is released.
"""

import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from dspark import system
from dspark.app.instances import registry
from dspark.app.instances.log_view import POLL_S, LogView
from dspark.app.instances.registry import ServerInstance
from dspark.errors import CommandFailedExit, UserError

if TYPE_CHECKING:
    from dspark.hub.model_names import ResolvedName

CLEAN_UP_TIMEOUT_S = 60.0
"""The longest wait for a server to end, beyond the --shutdown-timeout that it gives its running requests."""


def find_servers(server_name: str | None) -> list[ServerInstance]:
    """Return the known servers with this port, URL or model, the oldest first. None matches all of them."""
    instances = registry.list_recorded_servers()
    if server_name is None:
        return instances
    address = re.sub(r"^http://|(/v1)?/?$", "", server_name).replace("localhost", "127.0.0.1")
    targets = [] if "://" in server_name else _find_targets(server_name, instances)
    return [
        instance
        for instance in instances
        if server_name == str(instance.record.port)
        or f"http://{address}" == instance.record.url
        or instance.record.target in targets
    ]


def _find_targets(model: str, instances: Sequence[ServerInstance]) -> list[str]:
    """Return the served models that the name `model` may mean. A short name is matched only against served models."""
    from dspark.hub import model_names, short_names

    targets = [instance.record.target for instance in instances]
    if short_names.is_short(model):
        return [model, *short_names.select(model, targets)]
    if (same_spelling := registry.canonical_name(model)) in targets:
        return [same_spelling]
    resolved_name = model_names.resolve(model)
    return [target for target in targets if _is_target_of(resolved_name, target)]


def _is_target_of(resolved_name: ResolvedName, target: str) -> bool:
    from dspark.hub import model_names

    with suppress(UserError):  # the name of a server's model may have become ambiguous since its start
        return model_names.is_same_model(resolved_name, model_names.resolve_stored(target))
    return False


def choose(candidates: Sequence[ServerInstance], command: str) -> ServerInstance:
    """Return the running server among `candidates`, or else the most recently started server.

    If several run, raise a UserError that lists a `dspark COMMAND PORT` line for each of them.
    """
    running = [instance for instance in candidates if instance.is_running()]
    if len(running) > 1:
        choices = [f"  dspark {command} {instance.record.port}  # {instance.describe()}" for instance in running]
        raise UserError("\n".join(["several servers run, so name one by its port or URL:", *choices]))
    return (running or candidates)[-1]


def show_log(instance: ServerInstance, *, follow: bool, last_lines: int | None, previous: bool) -> None:
    """Print a background server's log, or with `previous` the log of its predecessor on that port."""
    if previous:
        same_port = find_servers(str(instance.record.port))
        earlier_servers = [other for other in same_port if other.folder < instance.folder and other.log.exists()]
        if not earlier_servers:
            raise UserError(f"--previous: no earlier server on port {instance.record.port} has left a log")
        instance = earlier_servers[-1]
    if not instance.log.exists():
        raise UserError(f"{instance.describe()} prints its log where it was started: `dspark serve -d` keeps one")
    view = LogView({instance.log: ""}, last_lines)
    if follow:  # the constructor has printed the existing lines
        view.follow(until=lambda: not instance.is_running())


def stop(instance: ServerInstance) -> None:
    """Let a server finish its requests, and wait until its process has ended."""
    if not instance.is_running():
        if instance.is_locked():
            raise UserError(f"{instance.describe()} runs on another machine or in another container: stop it there")
        print(f"{instance.describe()} has already ended")
        return
    print(f"stopping {instance.describe()}", flush=True)
    deadline_s = time.monotonic() + instance.record.shutdown_timeout_s + CLEAN_UP_TIMEOUT_S
    try:
        # The file is opened first, because a server may remove its folder before its process ends.
        with open(system.open_private(instance.folder / registry.LOCK_FILE, os.O_RDWR), "rb") as lock:
            (instance.folder / registry.STOP_FILE).touch()
            while not system.try_lock(lock.fileno()):
                if time.monotonic() > deadline_s:
                    raise CommandFailedExit(f"the server does not react: kill process {instance.record.pid}")
                time.sleep(POLL_S)
    except FileNotFoundError:
        pass  # it has just ended by itself
    except OSError as error:
        raise UserError(f"{instance.folder}: {error.strerror}: end process {instance.record.pid} yourself") from None
    print("stopped")
