"""Lets a child process report its state to its parent, and exit when the parent has died.

The *link* is a dedicated pipe from the child to the parent, so nothing that a library prints can disturb it. Each
message is a line of JSON with a `ChildEvent`. The package may have been upgraded since the parent's start, so a child
refuses a parent with another `PROTOCOL_VERSION`. A process without a parent has no link, and its messages are dropped.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum
from typing import Any

from dspark import system
from dspark.process.health import progress

VARIABLE = "DSPARK_PARENT_LINK"
"""The environment variable that tells a child where its link is."""
PROTOCOL_VERSION = "1"
"""The version of a child's hidden options, its messages, and its functions under `process.calls`.

Raise it with a change that the last release cannot follow.
"""
PROTOCOL_VARIABLE = "_DSPARK_PARENT_PROTOCOL"
OTHER_VERSION = "another release of dspark was installed while this server ran: restart the server"
OTHER_VERSION_STATUS = 76
"""The exit status of a child that refuses its parent. It is EX_PROTOCOL of sysexits.h."""
ORPHAN_TIMEOUT_S = 30.0
"""The time that a child gets to clean up after its parent's death."""

Message = dict[str, Any]


class ChildEvent(StrEnum):
    """The kinds of message, each with its fields."""

    HEARTBEAT = "heartbeat"
    """The process is alive. It counts as frozen after a silence of `deadline_s`."""
    READY = "ready"
    """The child serves. An HTTP server adds its `url` and its `model`."""
    LOADING = "loading"
    """Whether the child `is_loading` a model, which may hold the GIL and so delay heartbeats."""
    STOPPING = "stopping"
    """The child takes no new requests, and will exit."""
    STORING_WEIGHTS = "storing_weights"
    """The child stores its packed weights for a later start, and then exits. A further SIGTERM makes it give up."""
    FAILURE = "failure"
    """The child exits for this `reason`. It may add that it `needs_torch`."""
    NOTICE = "notice"
    """A start-up line for the parent to show: its `text`, and whether it `is_warning`."""
    ACTIVITY = "activity"
    """The load statistics of a draft worker: the fields of its `WorkerActivity`, as `values`."""


_descriptor: int | None = None
_write_lock = threading.RLock()  # a signal handler may send while the main thread does
_is_stopping = False


def connect() -> None:
    """Open the link, if the parent has passed one, and start the heartbeats. A program calls this first."""
    global _descriptor
    if name := os.environ.pop(VARIABLE, None):  # removed, so that no grandchild takes it
        _descriptor = system.open_inherited_pipe(name)
        exit_if_parent_has_other_version()
        threading.Thread(target=_send_heartbeats, name="dspark-heartbeat", daemon=True).start()


def exit_if_parent_has_other_version() -> None:
    """End this child with the remedy and `OTHER_VERSION_STATUS`, unless its parent has the same `PROTOCOL_VERSION`."""
    if os.environ.pop(PROTOCOL_VARIABLE, None) != PROTOCOL_VERSION:
        send(ChildEvent.FAILURE, reason=OTHER_VERSION)
        print(f"dspark: {OTHER_VERSION}", file=sys.stderr, flush=True)
        raise SystemExit(OTHER_VERSION_STATUS)


def send(event: ChildEvent, **fields: object) -> bool:
    """Send a message, and return whether a parent still reads the link."""
    if _descriptor is None:
        return False
    unwritten = f"{json.dumps({'event': event, **fields})}\n".encode()
    try:
        with _write_lock:
            while unwritten:
                unwritten = unwritten[os.write(_descriptor, unwritten) :]
    except OSError:  # `dspark serve -d` has returned, or the parent has died
        return False
    return True


@contextmanager
def loading() -> Iterator[None]:
    """Tell the parent that the block loads a model, so that it accepts CPU time in place of heartbeats."""
    send(ChildEvent.LOADING, is_loading=True)
    try:
        yield
    finally:
        send(ChildEvent.LOADING, is_loading=False)


def report_stopping() -> None:
    """Tell the parent that this server has closed its port for good."""
    global _is_stopping
    _is_stopping = True
    send(ChildEvent.STOPPING)


def is_stopping() -> bool:
    """Return whether `report_stopping` has been called."""
    return _is_stopping


def watch_for_interruption(pipe_descriptor: int) -> threading.Event:
    """Return an event that is set when the parent closes this pipe, by which it ends the running requests at once.

    A second SIGTERM cannot mean that, since a child gets two anyway: one from systemd, and one from its parent.
    """
    interruption = threading.Event()

    def wait_for_end() -> None:
        with suppress(OSError):
            while os.read(pipe_descriptor, 4096):  # a buffered read would hold a lock that the exit needs
                pass
        interruption.set()

    threading.Thread(target=wait_for_end, name="dspark-interruption", daemon=True).start()
    return interruption


def end_with_parent(parent_pid: int) -> None:
    """Send this process SIGTERM when its parent has ended, and exit if it then hangs.

    The parent's id is polled. The end of a pipe would not do, because the forks of a Python caller keep pipes open.
    """

    def watch() -> None:
        while system.is_parent_alive(parent_pid):
            time.sleep(progress.TICK_S / 2)
        system.terminate_main_thread()
        time.sleep(ORPHAN_TIMEOUT_S)
        os._exit(1)

    threading.Thread(target=watch, name="dspark-parent", daemon=True).start()


def _send_heartbeats() -> None:
    while send(ChildEvent.HEARTBEAT, deadline_s=progress.read_deadline_s()):
        time.sleep(progress.TICK_S)
