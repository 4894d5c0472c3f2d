"""The first machine tells its guests what to draft for, and gives them the pieces of that task and no other bytes."""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from dspark import system
from dspark.app.options.settings import Drafting, ModelOptions, Remembering
from dspark.app.serving import roles
from dspark.errors import UserError
from dspark_proto.join.fields import PIECE, shown

if TYPE_CHECKING:
    from dspark.pairing.host import Host
    from dspark.pairing.link import Service
    from dspark.startup.pair import Pair
    from dspark_proto.join.messages import Open
    from dspark_proto.join.task import Options, Task

logger = logging.getLogger(__name__)

LOOK_S = 0.1
AGAIN_S = 60.0


class Offer:
    """task: None until a guest has come, and the files are digested."""

    def __init__(self) -> None:
        self.task: Task | None = None
        self._pieces: dict[bytes | None, tuple[Path | bytes, int, int]] = {}
        self.services: dict[str, Service] = {PIECE: self._give}

    @contextmanager
    def made_to(
        self, host: Host | None, pair: Pair, machine: ModelOptions, drafting: Drafting, remembering: Remembering
    ) -> Iterator[None]:
        """For the block's duration. The arguments are those of `roles.local_workers`."""
        stop = threading.Event()
        if host is not None:
            options = partial(_options, pair, machine, drafting, remembering)
            threading.Thread(target=self._make, args=(host, pair, options, stop), name="task", daemon=True).start()
        try:
            yield
        finally:
            stop.set()

    def _make(self, host: Host, pair: Pair, options: Callable[[], Options], stop: threading.Event) -> None:
        from dspark_proto.join.task import Task

        while not stop.wait(LOOK_S):
            if not any(guest.address for guest in host.guests):
                continue
            task = Task(number=0, target=shown(pair.outline.name))
            may_pass = False
            try:
                task = self._filled(task, pair, options())
            except Exception as error:  # its guests would otherwise wait for ever, without a word
                task = task.model_copy(update={"reason": shown(" ".join(str(error).split()) or repr(error))})
                may_pass = not isinstance(error, _NothingToDraftError)
            system.trim_heap()  # of headers and a tokenizer, which no other thread's arena could use again
            if stop.is_set():
                return
            if (task := task.numbered()) != self.task:
                if task.reason:
                    logger.warning("joined machines cannot draft: %s", task.reason)
                self.task = task
                host.set_task(task)
            if not may_pass or stop.wait(AGAIN_S):
                return

    def _filled(self, task: Task, pair: Pair, options: Options) -> Task:
        from dspark.app.joining import task_files
        from dspark.drafters.kind import Portable
        from dspark.targets.outline import open_outline
        from dspark_proto.join.task import AS_GIVEN, AS_HEAD, TURN_CHARACTERS, Task

        if pair.drafter is None:
            if not pair.speculative.enabled:
                raise _NothingToDraftError("speculation is off: serve without --num-speculative-tokens 0")
            raise _NothingToDraftError("this target is served without a drafter: name one with --drafter")
        if not isinstance(spec := pair.drafter.config, Portable):
            raise _NothingToDraftError(f"{spec.location} runs on no other machine: name another with --drafter")
        # As a worker opens it, and for this while only: the verifier has let go of a GGUF's header.
        path = pair.outline.path
        whole = options.digest_whole_files
        needs = spec.needs(open_outline(str(path), whole))
        target, drafter = task_files.of_pair(path, needs, whole)
        files = {"target_files": tuple(target), "drafter_files": tuple(drafter)}
        turns = {"turns": tuple(text[-TURN_CHARACTERS:] for text in needs.turns) or None}
        task = Task.model_validate(
            dict(task) | files | turns | {"form": AS_HEAD if needs.is_head else AS_GIVEN, "options": options}
        )
        self._pieces = {
            piece.digest: (source, piece.offset, piece.size)
            for file, source in (target | drafter).items()
            for piece in file.pieces
        }
        return task

    def _give(self, request: Open) -> socket.socket:
        path, start, size = self._pieces.get(request.digest, (None, 0, 0))
        if path is None or request.offset >= size:
            raise OSError("no piece of the task")
        own, far = socket.socketpair()
        # The links' thread carries rounds, and must not wait for a disk.
        rest = own, path, start + request.offset, size - request.offset
        threading.Thread(target=_send, args=rest, name="piece", daemon=True).start()
        return far


class _NothingToDraftError(UserError):
    """That stays so while this server runs."""


def _send(own: socket.socket, path: Path | bytes, offset: int, size: int) -> None:
    from dspark.app.joining.task_files import chunks

    with own, suppress(OSError):
        with suppress(OSError):
            for chunk in chunks(path, offset, size):
                own.sendall(chunk)
                size -= len(chunk)
        # For a file that has shrunk or gone. The guest reports a wrong digest, but takes an early end for a lost link.
        own.sendall(bytes(size))


def _options(pair: Pair, machine: ModelOptions, drafting: Drafting, remembering: Remembering) -> Options:
    from dspark_proto.join.task import Options

    drafting = roles.drafting_for(pair, drafting)
    given = {
        name: getattr(one, name) for one in (machine, drafting) for name in Options.model_fields if hasattr(one, name)
    }
    remembers = remembering.remember_answers or remembering.answers_folder is not None
    return Options(**given, no_copy=not drafting.copy, remember_answers=remembers)
