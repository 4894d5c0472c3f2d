"""Runs a drafting task for `dspark join`: downloads the files, starts a worker on them, and retries after failures.

The *task* comes from the host, and lists a drafter's files and the worker's options.

The runner is a generator and not a thread. It yields its status several times a second, so that the main loop of
`dspark join` can report progress, handle signals, and cancel the task by closing the generator.

The task comes from another machine and is not trusted. So the worker cannot reach the Hugging Face hub, never runs a
chat template from the task's files, and has the control characters in its output escaped.
"""

import json
import logging
import math
import socket
import time
from collections.abc import Generator, Iterator
from contextlib import closing
from copy import replace
from pathlib import Path

from msgspec import Struct

from dspark import system
from dspark.app import interrupts
from dspark.app.console import say
from dspark.app.options import binding
from dspark.app.pairing.fetching import POLL_INTERVAL_S, OpenStream, TaskDownload
from dspark.app.pairing.network.guest import Connected
from dspark.app.pairing.task_cache import RefusedTaskError, TaskCache
from dspark.app.serving.local_worker import QUICKEST_SCHEME, LocalWorker, WorkerStartError
from dspark.drafters.mtp import kind as mtp
from dspark.errors import UserError
from dspark.hub import download
from dspark.process.children.restart import FailureHistory, RestartPolicy
from dspark.process.output import logs
from dspark.startup.request import AUTO, Auto, given_or
from dspark.startup.settings import AnswerMemoryOptions, DraftingOptions, ModelOptions, WorkAhead
from dspark_proto.join.fields import sanitize_text
from dspark_proto.join.messages import Status
from dspark_proto.join.task import AS_GIVEN, AS_HEAD, Task, TaskFile
from dspark_workers.activity import TO_PARENT, WorkerActivity

logger = logging.getLogger(__name__)

RESTART_POLICY = RestartPolicy(delays_s=(1, 2, 4, 8, 16, 32, 64, 128, 256, 300), stable_after_s=300)
"""The delays between attempts. They grow long, since an attempt may download."""
LOAD_TIMEOUT_S = 600.0
"""The time after which a worker that is still loading counts as hung, and is replaced."""
_DRAFTER_PREFIXES = {AS_GIVEN: "", AS_HEAD: mtp.PREFIX}
"""The prefix of the worker's `--drafter` argument, by the task's `form`: a plain drafter, or an MTP head."""
OFFLINE_ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1"}
"""The variables that keep the worker off the hub, so that nothing in the host's files can trigger a download."""


class DraftTaskRunner(Struct):
    """Downloads a drafter and runs its worker, retrying with backoff.

    `options` are the options of `dspark join` on this machine. The task supplies the options that must match the
    host's. With `shares_cores`, a rank may compute here between two rounds of drafts, so the worker must not draft
    ahead while the target verifies.
    """

    task: Task
    options: ModelOptions
    cache: TaskCache
    open_stream: OpenStream
    host: Connected
    shares_cores: bool = False
    _ready_worker: LocalWorker | None = None
    _max_context: int | Auto = AUTO

    def __post_init__(self) -> None:
        self._max_context = given_or(self.options.max_context, self.task.options.max_context or AUTO)

    @property
    def activity(self) -> WorkerActivity | None:
        """The worker's latest report of its activity, or None while no worker is ready. Any thread may read it."""
        worker = self._ready_worker
        return worker.activity if worker else None

    def connect_to_worker(self) -> socket.socket:
        """Open a connection to the worker, or raise OSError if none is ready. Any thread may call this."""
        worker = self._ready_worker
        if worker is None:
            raise OSError("no worker is ready")
        scheme, _, location = worker.endpoint.partition("://")
        address: str | tuple[str, int]
        if scheme == "plain+ipc":
            address = "\0" + location.removeprefix("@")  # an abstract Unix socket
            connection = socket.socket(system.UNIX)
        else:
            address = ("127.0.0.1", int(location.rpartition(":")[2]))
            connection = socket.socket(socket.AF_INET)
        try:
            connection.settimeout(1)
            connection.connect(address)
            if connection.family == system.UNIX and not system.is_same_user(connection):
                raise PermissionError("another user has taken the worker's socket")
        except OSError:
            connection.close()
            raise
        return connection

    def run(self) -> Generator[Status]:
        """Work on the task and yield its status often. The generator never ends, and closing it stops the worker."""
        task = self.task
        if task.target_files:
            final_status = yield from self._retry_until_refused()
        else:
            say(f"nothing to draft for {task.target}, because on the other machine {task.reason or 'no file is named'}")
            final_status = Status(task=task.number)
        yield from _repeat_status(final_status, math.inf)

    def _retry_until_refused(self) -> Generator[Status, None, Status]:
        """Repeat the task with exponential backoff. Return the status of a failure that no retry can fix."""
        failures = FailureHistory()
        while True:
            started_s = time.monotonic()
            try:
                yield from self._download_and_run()
            except (UserError, OSError) as error:
                reason = sanitize_text(str(error).strip().splitlines()[-1])
                is_permanent = isinstance(error, RefusedTaskError)

            failure = Status(task=self.task.number, phase="failed", reason=reason)
            if is_permanent:
                logger.error("cannot draft for %s: %s", self.task.target, reason)
                return failure
            backoff_s = failures.record(RESTART_POLICY, time.monotonic(), time.monotonic() - started_s) or 0
            logger.error("cannot draft for %s: %s (trying again in %g s)", self.task.target, reason, backoff_s)
            yield from _repeat_status(failure, backoff_s)

    def _download_and_run(self) -> Iterator[Status]:
        """Attempt the task once. This ends only by raising UserError or OSError."""
        if self.task.form not in _DRAFTER_PREFIXES:
            remedy = "install the same on both machines"
            raise RefusedTaskError(f"its drafter is of a kind that this release lacks: {remedy}")
        self.cache.protect_part(self.task)
        with self.cache.lock_folder(self.task) as folder:
            yield from self._download(folder)
            yield from self._run_worker(folder)

    def _download(self, folder: Path) -> Iterator[Status]:
        task = self.task
        say(f"preparing to draft for {task.target}")
        task_download = TaskDownload(task, self.cache, folder, self.open_stream)
        with download.bar(task.size) as show_progress, closing(task_download.run()) as progress:
            for done_bytes in progress:
                show_progress(done_bytes)
                yield Status(task=task.number, phase="fetching", done=done_bytes, total=task.size)
        amounts = task_download.describe_sources()
        summary = f"fetched {amounts}" if amounts else "nothing to fetch"
        say(f"{summary}; loading the drafter")

    def _run_worker(self, folder: Path) -> Iterator[Status]:
        """Start a worker on the files in `folder`, and watch it. Its exit raises WorkerStartError."""
        worker = LocalWorker(
            self._build_worker_arguments(folder),
            restart=False,
            log=self._print_worker_line,
            scheme=QUICKEST_SCHEME,
            environment=OFFLINE_ENVIRONMENT | {TO_PARENT: "1"},
        )
        try:
            worker.start()
            deadline_s = time.monotonic() + LOAD_TIMEOUT_S
            while not worker.is_ready():
                if time.monotonic() > deadline_s:
                    raise UserError(f"the drafter has not loaded within {LOAD_TIMEOUT_S:g} s")
                yield from _repeat_status(Status(task=self.task.number, phase="loading"), POLL_INTERVAL_S)
            self._ready_worker = worker
            say(f"ready to draft for {self.task.target}")
            while worker.is_ready():
                yield from _repeat_status(Status(task=self.task.number, phase="ready"), POLL_INTERVAL_S)
        except WorkerStartError:
            if self._ready_worker is None:
                # This machine may lack the memory for the host's context length, so let the next worker choose.
                self._max_context = self.options.max_context
            raise
        finally:
            self._ready_worker = None
            with interrupts.ignored():
                worker.stop()

    def _print_worker_line(self, line: str) -> None:
        # The worker sees only the local end of the link.
        say(line.replace("verifier localhost", f"verifier {self.host.name}"))

    def _build_worker_arguments(self, folder: Path) -> list[str]:
        task = self.task
        target = model_path(folder / "target", task.target_files)
        drafter = model_path(folder / "drafter", task.drafter_files) if task.drafter_files else target
        options = replace(
            self.options,
            target=str(target),
            max_context=self._max_context,
            slots=task.options.slots,
            digest_whole_files=task.options.digest_whole_files,
        )
        # The link makes a remote verifier look local, so the worker would not choose to work ahead by itself.
        # On a GPU the choice is left to it, because working ahead would disable its CUDA graphs.
        force_work_ahead = not self.host.address.is_local and options.device == "cpu" and not self.shares_cores
        drafting = DraftingOptions(
            copy=not task.options.no_copy,
            work_ahead=WorkAhead.ON if force_work_ahead else WorkAhead.AUTO,
            stop_below=task.options.stop_below,
            draft_block_size=task.options.draft_block_size,
            draft_shortlist=task.options.draft_shortlist,
            draft_reach=task.options.draft_reach,
        )
        answer_memory_options = AnswerMemoryOptions(task.options.remember_answers)
        verifier_options = ModelOptions.TARGET_ONLY + ModelOptions.DRAFT_ONLY
        arguments = binding.arguments(options, drafting, answer_memory_options, without=verifier_options)
        # Pass this even if it is empty. Otherwise the worker would run the chat template, which is code from the host.
        arguments += ["--draft-turns", json.dumps(task.turns or ())]
        arguments += ["--drafter", f"{_DRAFTER_PREFIXES[task.form]}{drafter}"]
        if task.options.draft_quantization:
            arguments += ["--draft-quantization", task.options.draft_quantization]
        arguments += logs.child_arguments()
        return arguments


def model_path(folder: Path, files: tuple[TaskFile, ...]) -> Path:
    """Return the path by which a worker opens a model: its first GGUF file, or else its folder.

    The path is absolute, so that it cannot be mistaken for a repository on the hub.
    """
    first_name = min(file.name for file in files)
    return folder.absolute() / first_name if first_name.endswith(".gguf") else folder.absolute()


def _repeat_status(status: Status, duration_s: float) -> Iterator[Status]:
    """Wait for `duration_s`, and yield `status` at every poll so that the caller stays responsive."""
    deadline_s = time.monotonic() + duration_s
    while time.monotonic() < deadline_s:
        yield status
        time.sleep(POLL_INTERVAL_S)
