"""The second machine's side: `dspark join` stays with its host, and does what that asks."""

from __future__ import annotations

import queue
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, suppress

from dspark.app.console import say
from dspark.app.joining.duty import Duty
from dspark.app.joining.fetching import WAIT_S
from dspark.app.joining.task_cache import TaskCache
from dspark.app.options.settings import ModelOptions
from dspark.errors import UserError
from dspark.pairing.guest import Away, Event, Guest, Linked
from dspark.pairing.link import Service
from dspark.pairing.places import Place
from dspark.pairing.store import Pairing, Store
from dspark.process import live_line
from dspark.process.signals import left_on_signals
from dspark_proto.join.messages import DRAFTS, Open, Status
from dspark_proto.join.pairing import Code
from dspark_proto.join.task import Task

PROGRESS_S = 0.5
Services = Mapping[str, Service]


def run(
    store: Store, host: Pairing | Code, typed: Place | None, machine: ModelOptions, cache_gib: float, more: Services
) -> None:
    """Until a signal. more: beside drafts. Raises UserError if the pairing fails or ends."""
    with left_on_signals(), closing(Joined(store, machine, TaskCache(cache_gib), more)) as joined:
        joined.guest.start(host, typed)
        with live_line.shown(joined.line):
            while True:
                joined.turn()


class Joined:
    """A duty outlasts links, and ends only for another task. status: what the host was told last."""

    def __init__(self, store: Store, machine: ModelOptions, cache: TaskCache, more: Services | None = None) -> None:
        self.status = Status()
        self._told_s = 0.0
        self._machine = machine
        self._cache = cache
        self._host: Linked | None = None
        self._events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        self._duty: Duty | None = None
        self._steps: Iterator[Status] | None = None
        self._stack = ExitStack()
        self.guest = Guest(store, {DRAFTS: self._drafts, **(more or {})}, self._events.put)

    def turn(self) -> None:
        """It waits only briefly, because on Windows no signal ends a wait. Raises UserError."""
        with suppress(queue.Empty):
            while True:
                self._hear(self._events.get(block=self._steps is None, timeout=WAIT_S))
        if self._steps is not None and (status := next(self._steps)) != self.status:
            is_progress = (status.task, status.phase, "fetching") == (self.status.task, self.status.phase, status.phase)
            if not is_progress or time.monotonic() - self._told_s > PROGRESS_S:
                self.status, self._told_s = status, time.monotonic()
                self.guest.tell(status)

    def line(self) -> str:
        """The terminal's live line; from any thread. Empty while no worker runs, so that a download has the screen."""
        activity = duty.activity if (duty := self._duty) else None
        return activity.line(self._host.name) if activity and self._host else ""

    def close(self) -> None:
        """The worker ends first, so that it can still tell its verifier."""
        with closing(self.guest):
            self._stack.close()

    def _drafts(self, request: Open) -> socket.socket:
        if (duty := self._duty) is None:
            raise OSError("there is no task")
        return duty.connect()

    def _hear(self, event: Event) -> None:
        if isinstance(event, UserError):
            raise event
        if isinstance(event, Linked):
            self._host = event
            say(*[f"paired with {event.name}: from now on, `dspark join` needs no code"] * event.is_new)
            say(f"joined {event.name} at {event.place.host}")
        elif isinstance(event, Away):
            say(f"waiting for {event.name}: {event.reason}")
        elif isinstance(event, Task) and self._host and (self._duty is None or self._duty.task != event):
            self._stack.close()
            self._duty = Duty(event, self._machine, self._cache, self.guest.open, self._host)
            self._steps = self._stack.enter_context(closing(self._duty.steps()))
