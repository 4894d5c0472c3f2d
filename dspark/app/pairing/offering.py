"""Tells a server's paired machines which drafter to run, and serves them its files.

A *task* is what the host asks a guest to run: model files and worker options. A *piece* is a byte range of such a file,
with its SHA-256 digest. The *link* is the encrypted connection to a guest.

Invariants:

- A guest asks for a piece by its digest, and can read nothing but published pieces. The target's full weights are
  published only for guests that are to compute a part of it, and only those guests are told the digests.
- No file is hashed before a guest has connected.
- Files are hashed and read in background threads, never in the link's thread, which also carries the drafts.
"""

import logging
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from dspark import system
from dspark.app.serving import worker_setup
from dspark.app.serving.model_setup import ResolvedModel
from dspark.errors import UserError
from dspark.startup.settings import AnswerMemoryOptions, DraftingOptions
from dspark_proto.join.fields import PIECE, sanitize_text

if TYPE_CHECKING:
    from dspark.app.pairing.network.host import PairingHost
    from dspark.app.pairing.network.link import Service
    from dspark.app.pairing.task_files import Source, Sources
    from dspark.startup.pair import ModelPair
    from dspark_proto.join.messages import Open
    from dspark_proto.join.task import Task, TaskWorkerOptions

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.1
RETRY_INTERVAL_S = 60.0


class _PieceLocation(NamedTuple):
    source: Source
    offset: int
    size: int


class _NothingToDraftError(UserError):
    """The server has no drafter that a guest could run. That cannot change while it runs, so there is no retry."""


class TaskPublisher:
    """Publishes a host's task. Create the `PairingHost` with its `services`, through which guests download pieces."""

    def __init__(self) -> None:
        self.task: Task | None = None
        """The published task, or None until a guest has connected and the files have been hashed."""
        self.services: dict[str, Service] = {PIECE: self._serve_piece}
        self._pieces_by_digest: dict[bytes | None, _PieceLocation] = {}
        self._target_pieces_by_digest: dict[bytes | None, _PieceLocation] = {}

    @contextmanager
    def serve_weights(self, files: Sources) -> Iterator[None]:
        """Serve the target's weights in `files` during the block, for guests that compute a part of the target."""
        self._target_pieces_by_digest = _locate_pieces(files)
        try:
            yield
        finally:
            self._target_pieces_by_digest = {}

    @contextmanager
    def publish(
        self, host: PairingHost, model: ResolvedModel, drafting: DraftingOptions, remembering: AnswerMemoryOptions
    ) -> Iterator[None]:
        """Publish the task of drafting for `model` in the background, as soon as a guest connects during the block.

        A guest's worker gets the same settings as a local worker.
        """
        stop = threading.Event()
        # The thread builds the options, so that a value beyond the protocol's limits cannot stop the server.
        build_options = partial(_build_task_options, model, drafting, remembering)
        arguments = (host, model.pair, build_options, stop)
        threading.Thread(target=self._publish_when_needed, args=arguments, name="task", daemon=True).start()
        try:
            yield
        finally:
            stop.set()

    def _publish_when_needed(
        self, host: PairingHost, pair: ModelPair, build_options: Callable[[], TaskWorkerOptions], stop: threading.Event
    ) -> None:
        """Wait for a guest and publish the task. If it cannot be built, publish the reason and retry later."""
        from dspark_proto.join.task import Task

        while not stop.wait(POLL_INTERVAL_S):
            if not any(guest.address for guest in host.guests):
                continue
            should_retry = False
            try:
                task = self._build_task(pair, build_options())
            except Exception as error:  # the guests would otherwise wait forever, without an explanation
                reason = " ".join(str(error).split()) or repr(error)
                task = Task(number=0, target=sanitize_text(pair.outline.name), reason=sanitize_text(reason))
                should_retry = not isinstance(error, _NothingToDraftError)
            # The headers and the tokenizer were freed into this thread's malloc arena, which no other thread reuses.
            system.trim_heap()
            if stop.is_set():
                return

            task = task.numbered()
            if task != self.task:
                if task.reason:
                    logger.warning("joined machines cannot draft: %s", task.reason)
                self.task = task
                host.set_task(task)
            if not should_retry or stop.wait(RETRY_INTERVAL_S):
                return

    def _build_task(self, pair: ModelPair, task_options: TaskWorkerOptions) -> Task:
        """Return the task, still without its number, and record where each of its pieces can be read."""
        from dspark.app.pairing import task_files
        from dspark.drafters.kind import Portable
        from dspark.targets.outline import open_outline
        from dspark_proto.join.task import AS_GIVEN, AS_HEAD, TURN_CHARACTERS, Task

        if pair.drafter is None:
            if not pair.speculative.enabled:
                raise _NothingToDraftError("speculation is off: serve without --num-speculative-tokens 0")
            raise _NothingToDraftError("this target is served without a drafter: name one with --drafter")
        drafter_config = pair.drafter.config
        if not isinstance(drafter_config, Portable):
            remedy = "name another with --drafter"
            raise _NothingToDraftError(f"{drafter_config.location} runs on no other machine: {remedy}")

        # Reopen the target as a worker would, because the verifier has already freed its GGUF header.
        target_path = pair.outline.path
        target_outline = open_outline(str(target_path), task_options.digest_whole_files)
        required_tensors = drafter_config.required_tensors(target_outline)
        digest_whole_files = task_options.digest_whole_files
        target_files, drafter_files = task_files.describe_files(target_path, required_tensors, digest_whole_files)
        task = Task.model_validate(
            {
                "number": 0,
                "target": sanitize_text(pair.outline.name),
                "target_files": tuple(target_files),
                "drafter_files": tuple(drafter_files),
                "form": AS_HEAD if required_tensors.is_head else AS_GIVEN,
                "options": task_options,
                "turns": tuple(text[-TURN_CHARACTERS:] for text in required_tensors.turns) or None,
            }
        )
        self._pieces_by_digest |= _locate_pieces(target_files | drafter_files)
        return task

    def _serve_piece(self, request: Open) -> socket.socket:
        """Return a socket from which the link reads the requested piece, or raise OSError to refuse the request."""
        piece = self._pieces_by_digest.get(request.digest) or self._target_pieces_by_digest.get(request.digest)
        if piece is None or request.offset >= piece.size:
            raise OSError("no piece of the task")
        sender_end, link_end = socket.socketpair()
        arguments = (sender_end, piece.source, piece.offset + request.offset, piece.size - request.offset)
        threading.Thread(target=_send_range, args=arguments, name="piece", daemon=True).start()
        return link_end


def _locate_pieces(files: Sources) -> dict[bytes | None, _PieceLocation]:
    return {
        piece.digest: _PieceLocation(source, piece.offset, piece.size)
        for file, source in files.items()
        for piece in file.pieces
    }


def _send_range(connection: socket.socket, source: Source, offset: int, size: int) -> None:
    """Send exactly `size` bytes of `source`, and close the connection."""
    from dspark.app.pairing.task_files import read_chunks

    remaining_bytes = size
    with connection, suppress(OSError):
        with suppress(OSError):
            for chunk in read_chunks(source, offset, size):
                connection.sendall(chunk)
                remaining_bytes -= len(chunk)
        # If the file has shrunk or is gone, pad with zeros so that the guest reports a wrong digest. It would take an
        # early end for a lost link, and retry forever.
        connection.sendall(bytes(remaining_bytes))


def _build_task_options(
    model: ResolvedModel, drafting: DraftingOptions, remembering: AnswerMemoryOptions
) -> TaskWorkerOptions:
    """Return the options that a guest's worker must share with the host."""
    from dspark_proto.join.task import TaskWorkerOptions

    drafting = worker_setup.drafting_for(model.pair, drafting)
    return TaskWorkerOptions(
        slots=model.shape.slots,
        max_context=model.shape.max_context,
        digest_whole_files=model.requested.digest_whole_files,
        remember_answers=remembering.remember_answers or remembering.answers_folder is not None,
        no_copy=not drafting.copy,
        stop_below=drafting.stop_below,
        draft_block_size=drafting.draft_block_size,
        draft_shortlist=drafting.draft_shortlist,
        draft_reach=drafting.draft_reach,
    )
