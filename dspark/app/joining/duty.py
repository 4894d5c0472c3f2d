"""What the second machine does for one task: it fetches, runs a worker, and tries again what may pass."""

from __future__ import annotations

import json
import logging
import socket
import time
from collections.abc import Generator, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from dspark import system
from dspark.app import interrupts
from dspark.app.console import say
from dspark.app.joining.fetching import WAIT_S, Fetch, Opener
from dspark.app.joining.task_cache import RefusedTaskError, TaskCache
from dspark.app.options import binding
from dspark.app.options.settings import Drafting, ModelOptions, Remembering, WorkAhead
from dspark.app.serving.local_worker import QUICKEST_SCHEME, READY_PREFIX, LocalWorker, WorkerStartError
from dspark.drafters.mtp import kind as mtp
from dspark.errors import UserError
from dspark.hub import download
from dspark.pairing.guest import Linked
from dspark.process import logs
from dspark_proto.join.fields import shown
from dspark_proto.join.messages import Status
from dspark_proto.join.task import AS_GIVEN, AS_HEAD, File, Task
from dspark_workers.activity import TO_PARENT, Activity

logger = logging.getLogger(__name__)

PAUSE_FIRST_S = 1.0
PAUSE_MAX_S = 300.0
_PREFIXES = {AS_GIVEN: "", AS_HEAD: mtp.PREFIX}
_NO_HUB = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1"}
"""Nothing that the files say can lead a worker to a download."""


class Duty:
    """machine: this one's options."""

    def __init__(self, task: Task, machine: ModelOptions, cache: TaskCache, open_stream: Opener, host: Linked) -> None:
        self.task = task
        self._machine = machine
        self._cache = cache
        self._open = open_stream
        self._host = host
        self._worker: LocalWorker | None = None
        self._context = machine.max_context or task.options.max_context

    @property
    def activity(self) -> Activity | None:
        """Of a worker that is ready; from any thread."""
        return worker.activity if (worker := self._worker) else None

    def connect(self) -> socket.socket:
        """To the worker, from any thread. Raises OSError."""
        if (worker := self._worker) is None:
            raise OSError("no worker is ready")
        scheme, _, place = worker.endpoint.partition("://")
        is_named = scheme == "plain+ipc"
        connected = socket.socket(system.UNIX if is_named else socket.AF_INET)
        try:
            connected.settimeout(1)
            connected.connect(f"\0{place[1:]}" if is_named else ("127.0.0.1", int(place.rpartition(":")[2])))
        except OSError:
            connected.close()
            raise
        return connected

    def steps(self) -> Generator[Status]:
        """Never ends, and never waits long between two. Closing it stops the worker."""
        task = self.task
        pause = PAUSE_FIRST_S
        status = Status(task=task.number)
        if not task.target_files:
            say(f"nothing to draft for {task.target}, because on the other machine {task.reason or 'no file is named'}")
        while task.target_files:
            began = time.monotonic()
            try:
                yield from self._attempt()
            except (UserError, OSError) as error:
                reason = shown(str(error).strip().splitlines()[-1])
                status, is_final = (
                    Status(task=task.number, phase="failed", reason=reason),
                    type(error) is RefusedTaskError,
                )
            pause = PAUSE_FIRST_S if time.monotonic() - began > PAUSE_MAX_S else min(2 * pause, PAUSE_MAX_S)
            again = "" if is_final else f" (trying again in {pause:g} s)"
            logger.error("cannot draft for %s: %s%s", task.target, reason, again)
            if is_final:
                break
            yield from _staying(status, pause)
        yield from _staying(status, float("inf"))

    def _attempt(self) -> Iterator[Status]:
        """Ends only by an error."""
        task = self.task
        if task.form not in _PREFIXES:
            raise RefusedTaskError(
                "its drafter is of a kind that this release lacks: install the same on both machines"
            )
        with self._cache.folder_for(task) as folder:
            say(f"preparing to draft for {task.target}")
            fetch = Fetch(task, self._cache, folder, self._open)
            with download.bar(task.size) as show, closing(fetch.steps()) as steps:
                for done in steps:
                    show(done)
                    yield Status(task=task.number, phase="fetching", done=done, total=task.size)
            came = " and ".join(f"{size / 1e6:,.1f} MB {source}" for source, size in fetch.came.items() if size)
            say(f"{f'fetched {came}' if came else 'nothing to fetch'}; loading the drafter")
            yield from self._run(folder)

    def _run(self, folder: Path) -> Iterator[Status]:
        worker = LocalWorker(
            self._arguments(folder),
            restart=False,
            log=self._relay,
            scheme=QUICKEST_SCHEME,
            environment=_NO_HUB | {TO_PARENT: "1"},
        )
        try:
            worker.start()
            while not worker.is_ready():
                yield from _staying(Status(task=self.task.number, phase="loading"), WAIT_S)
            self._worker = worker
            say(f"ready to draft for {self.task.target}")
            while worker.is_ready():
                yield from _staying(Status(task=self.task.number, phase="ready"), WAIT_S)
        except WorkerStartError:
            if self._worker is None:  # this machine may lack the memory for the host's context, and then chooses one
                self._context = self._machine.max_context
            raise
        finally:
            self._worker = None
            with interrupts.ignored():
                worker.stop()

    def _relay(self, line: str) -> None:
        """The worker sees only its end of the link. And its errors may quote the host's files."""
        if READY_PREFIX not in line:
            line = line.replace("verifier localhost", f"verifier {self._host.name}")
            say(line if line.isprintable() else shown(line))

    def _arguments(self, folder: Path) -> list[str]:
        task = self.task
        options = self.task.options
        target = _location(folder / "target", task.target_files)
        drafter = _location(folder / "drafter", task.drafter_files) if task.drafter_files else target
        machine = replace(self._machine, target=str(target), max_context=self._context, slots=options.slots)
        machine = replace(machine, digest_whole_files=options.digest_whole_files)
        # To the worker its verifier seems to be on this machine. On a GPU, insisting would cost its graphs.
        ahead = WorkAhead.ON if not self._host.place.is_local and machine.device == "cpu" else WorkAhead.AUTO
        drafting = Drafting(
            copy=not options.no_copy,
            work_ahead=ahead,
            stop_below=options.stop_below,
            draft_block_size=options.draft_block_size,
            draft_shortlist=options.draft_shortlist,
            draft_reach=options.draft_reach,
        )
        groups = machine, drafting, Remembering(options.remember_answers)
        arguments = binding.arguments(*groups, without=ModelOptions.TARGET_ONLY + ModelOptions.DRAFT_ONLY)
        arguments += ["--draft-turns", json.dumps(task.turns or ())]  # always: a template is code of the host's
        return [*arguments, "--drafter", f"{_PREFIXES[task.form]}{drafter}", *logs.child_arguments()]


def _location(folder: Path, files: tuple[File, ...]) -> Path:
    """Absolute, so that nobody takes it for a name on the hub."""
    first = min(file.name for file in files)
    return folder.absolute() / first if first.endswith(".gguf") else folder.absolute()


def _staying(status: Status, seconds: float) -> Iterator[Status]:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        yield status
        time.sleep(WAIT_S)
