"""The second machine fills a task's folder: from its own disk, else from the hub, else over the link.

A piece grows in a file of its own, whose length says where to go on, and enters its place only with the right digest.
"""

from __future__ import annotations

import logging
import socket
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from pathlib import Path

from dspark.app.joining.task_cache import RefusedTaskError, TaskCache
from dspark.app.joining.task_files import CHUNK_BYTES, chunks, digest_of
from dspark.errors import UserError
from dspark.hub import hub_api
from dspark.models.files.gguf_source import embedded_gguf
from dspark.models.files.weight_files import INDEX, shards
from dspark.startup.speculative import SHIPPED
from dspark_proto.join.messages import PIECE
from dspark_proto.join.task import WEIGHTS, File, Origin, Piece, Task

logger = logging.getLogger(__name__)

WAIT_S = 0.2
HUB = "from the hub"
LINK = "over the link"

Opener = Callable[[str, bytes, int], socket.socket]
"""`Guest.open`."""


class Fetch:
    """came: bytes, by their source."""

    def __init__(self, task: Task, cache: TaskCache, folder: Path, open_stream: Opener) -> None:
        self.came: Counter[str] = Counter()
        self._task = task
        self._cache = cache
        self._folder = folder
        self._open = open_stream
        self._failed: set[str] = set()
        """Repositories for which the hub is not asked again."""

    def steps(self) -> Generator[int]:
        """Yields the bytes that are here, often, also while the link is away. Raises UserError, OSError."""
        done = 0
        missing = []
        for model, file in self._task.files():
            path = self._folder / model / file.name
            for piece in file.pieces:
                if _holds(path, piece):
                    done += piece.size
                else:
                    missing.append((file, path, piece))
                yield done
        self._cache.make_room(self._folder, self._task.size - done)
        for file, path, piece in missing:
            part = self._folder / piece.digest.hex()
            if near := next((one for one in self._alike(file) if one != path and _holds(one, piece)), None):
                _put(chunks(near, piece.offset, piece.size), path, piece)
            else:
                for have in self._bring(file, piece, part):
                    yield done + have
                _put(chunks(part, 0, piece.size), path, piece)
            part.unlink(missing_ok=True)
            yield (done := done + piece.size)
        for index in self._folder.glob(f"*/{INDEX}"):
            if not all(map(WEIGHTS.fullmatch, shards(index.parent))):
                raise RefusedTaskError(f"its {INDEX} names a file that is not beside it")

    def _alike(self, file: File) -> Iterator[Path]:
        """Files of this size that dspark ships, in the hub's cache, and of this task or earlier ones."""
        paths = [*(folder / file.name for folder in SHIPPED.values()), *self._cache.root.glob(f"*/*/{file.name}")]
        with suppress(UserError):
            paths.append(embedded_gguf())
        if file.origin:
            paths += hub_api.folder_of(file.origin.repository).glob(f"snapshots/*/{file.origin.name}")
        for path in paths:
            with suppress(OSError):
                if path.stat().st_size == file.size:
                    yield path

    def _bring(self, file: File, piece: Piece, part: Path) -> Iterator[int]:
        """Yields the length of `part`, until that is the piece."""
        wrong = 0
        while True:
            origin = file.origin if file.origin and file.origin.repository not in self._failed else None
            with part.open("ab", buffering=0) as out:
                if (have := out.tell()) < piece.size:
                    source = self._of_hub(origin, piece, have) if origin else self._of_link(piece, have)
                    with closing(source):
                        for chunk in source:
                            have += (count := out.write(chunk[: piece.size - have]))
                            self.came[HUB if origin else LINK] += count
                            yield have
                            if have == piece.size or count < len(chunk):
                                break
            if have >= piece.size:
                if digest_of(part, 0, piece.size) == piece.digest:
                    return
                part.unlink()
                if origin:
                    self._give_up_on(origin, "its file is another one")
                elif (wrong := wrong + 1) > 1:  # the first may have begun with bytes of the hub, or of a crash
                    raise UserError(f"{file.name} arrives with a wrong digest: if it has changed there, serve again")

    def _of_hub(self, origin: Origin, piece: Piece, have: int) -> Generator[bytes]:
        try:
            where = origin.repository, origin.commit, origin.name
            yield from hub_api.public_part(*where, piece.offset + have, piece.size - have)
        except Exception as error:  # as in `hub.explained`
            self._give_up_on(origin, str(hub_api.diagnosis(error)))

    def _give_up_on(self, origin: Origin, reason: str) -> None:
        self._failed.add(origin.repository)
        logger.debug("%s comes over the link, since the hub does not give it: %s", origin.repository, reason)

    def _of_link(self, piece: Piece, have: int) -> Generator[bytes]:
        """Empty ones stand for waiting."""
        with self._open(PIECE, piece.digest, have) as stream, suppress(ConnectionError):
            stream.settimeout(WAIT_S)
            while True:
                try:
                    if not (chunk := stream.recv(CHUNK_BYTES)):
                        break
                except TimeoutError:
                    chunk = b""
                yield chunk
        time.sleep(WAIT_S)  # the link is away, or the host has restarted and has no task yet
        yield b""


def _holds(path: Path, piece: Piece) -> bool:
    with suppress(OSError):
        return digest_of(path, piece.offset, piece.size) == piece.digest
    return False


def _put(content: Iterator[bytes], path: Path, piece: Piece) -> None:
    with path.open("r+b") as out:
        out.seek(piece.offset)
        out.writelines(content)
