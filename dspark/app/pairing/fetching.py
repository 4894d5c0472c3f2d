"""Downloads the parts of a model's files that the server asks `dspark join` to have.

The *host* is that server, and its *task* lists the files as *pieces*: byte ranges with a SHA-256 digest.
Each piece comes from the first source that has it: another file on this disk, the Hugging Face hub, or the host.

Invariants:

- A piece is written into its model file only after its digest has been checked.
- Until then it is stored in a partial file, whose length tells where to resume after a lost link or a restart.
- No more than a piece's declared size is written, whatever a source sends.
"""

import logging
import socket
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from pathlib import Path

from dspark.app.pairing.task_cache import RefusedTaskError, TaskCache
from dspark.app.pairing.task_files import CHUNK_BYTES, hash_range, read_chunks
from dspark.errors import UserError
from dspark.hub import hub_api
from dspark.models.files.gguf_source import embedded_gguf
from dspark.models.files.weight_files import INDEX, shards
from dspark.startup.speculative import SHIPPED
from dspark_proto.join.messages import PIECE
from dspark_proto.join.task import WEIGHTS, HubOrigin, Task, TaskFile, TaskFilePiece

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
"""The longest time for which `dspark join` waits before it returns to its main loop."""
FROM_HUB = "from the hub"
FROM_HOST = "over the link"

OpenStream = Callable[[str, bytes, int], socket.socket]
"""A function like `PairingGuest.open`, which takes a service's name, a piece's digest and an offset."""


class TaskDownload:
    """An attempt to fill `folder` with all pieces of a task."""

    def __init__(self, task: Task, cache: TaskCache, folder: Path, open_stream: OpenStream) -> None:
        self.bytes_by_source: Counter[str] = Counter()
        """The number of bytes downloaded so far, under the keys `FROM_HUB` and `FROM_HOST`."""
        self._task = task
        self._cache = cache
        self._folder = folder
        self._open_stream = open_stream
        self._failed_repositories: set[str] = set()
        """The repositories for which the hub is not asked again."""

    def run(self) -> Generator[int]:
        """Download the missing pieces, and yield the number of the task's bytes that are on disk.

        It yields often, even while the link is down. Raises UserError or OSError if the download fails.
        """
        done_bytes = 0
        missing_pieces = []
        for model_folder_name, file in self._task.files():
            path = self._folder / model_folder_name / file.name
            for piece in file.pieces:
                if _contains_piece(path, piece):
                    done_bytes += piece.size
                else:
                    missing_pieces.append((file, path, piece))
                yield done_bytes

        self._cache.ensure_disk_space(self._folder, self._task.size - done_bytes)
        for file, path, piece in missing_pieces:
            partial_path = self._folder / piece.digest.hex()
            local_copy = self._find_local_copy(file, piece, destination=path)
            if local_copy is not None:
                _write_piece(read_chunks(local_copy, piece.offset, piece.size), path, piece)
            else:
                for partial_bytes in self._download_piece(file, piece, partial_path):
                    yield done_bytes + partial_bytes
                _write_piece(read_chunks(partial_path, 0, piece.size), path, piece)
            partial_path.unlink(missing_ok=True)
            done_bytes += piece.size
            yield done_bytes

        self._check_shard_names()

    def describe_sources(self) -> str:
        """Return how much was downloaded from where, or an empty string if nothing was."""
        return " and ".join(f"{size / 1e6:,.1f} MB {source}" for source, size in self.bytes_by_source.items() if size)

    def _check_shard_names(self) -> None:
        """Refuse a safetensors index that would make the worker read a file outside the task's folder."""
        for index in self._folder.glob(f"*/{INDEX}"):
            if not all(WEIGHTS.fullmatch(name) for name in shards(index.parent)):
                raise RefusedTaskError(f"its {INDEX} names a file that is not beside it")

    def _find_local_copy(self, file: TaskFile, piece: TaskFilePiece, destination: Path) -> Path | None:
        """Look for `piece` in the models that dspark ships, in the folders of all tasks, and in the hub's cache."""
        candidates = [folder / file.name for folder in SHIPPED.values()]
        candidates += self._cache.root.glob(f"*/*/{file.name}")
        with suppress(UserError):
            candidates.append(embedded_gguf())
        if file.origin:
            candidates += hub_api.folder_of(file.origin.repository).glob(f"snapshots/*/{file.origin.name}")
        for path in candidates:
            with suppress(OSError):
                if path != destination and path.stat().st_size == file.size and _contains_piece(path, piece):
                    return path
        return None

    def _download_piece(self, file: TaskFile, piece: TaskFilePiece, partial_path: Path) -> Iterator[int]:
        """Download until `partial_path` holds `piece` with the right digest, and yield its length meanwhile."""
        host_mismatches = 0
        while True:
            origin = file.origin
            if origin and origin.repository in self._failed_repositories:
                origin = None
            partial_bytes = yield from self._resume_piece(origin, piece, partial_path)
            if partial_bytes < piece.size:
                continue
            if hash_range(partial_path, 0, piece.size) == piece.digest:
                return

            partial_path.unlink()
            if origin:
                self._stop_using_hub(origin, "its file is different")
                continue
            host_mismatches += 1
            # The first mismatch may be due to bytes that the hub or a crash had left in the partial file.
            if host_mismatches > 1:
                raise UserError(f"{file.name} arrives with a wrong digest: if it has changed there, serve again")

    def _resume_piece(
        self, origin: HubOrigin | None, piece: TaskFilePiece, partial_path: Path
    ) -> Generator[int, None, int]:
        """Append a single response to the partial file. Yield the file's growing length, and return its final length.

        The request goes to the hub if there is an `origin`, and otherwise to the host.
        """
        with partial_path.open("ab", buffering=0) as partial_file:
            partial_bytes = partial_file.tell()
            if partial_bytes >= piece.size:
                return partial_bytes
            if origin:
                chunks = self._read_from_hub(origin, piece, partial_bytes)
            else:
                chunks = self._read_from_host(piece, partial_bytes)
            with closing(chunks):
                for chunk in chunks:
                    written_bytes = partial_file.write(chunk[: piece.size - partial_bytes])
                    partial_bytes += written_bytes
                    self.bytes_by_source[FROM_HUB if origin else FROM_HOST] += written_bytes
                    yield partial_bytes
                    # After a short write, the next chunk would leave a gap.
                    if partial_bytes == piece.size or written_bytes < len(chunk):
                        break
        return partial_bytes

    def _read_from_hub(self, origin: HubOrigin, piece: TaskFilePiece, start: int) -> Generator[bytes]:
        """Yield the piece from its byte `start` on. After any error, leave this repository's files to the host."""
        try:
            file_offset = piece.offset + start
            yield from hub_api.stream_public_range(
                origin.repository, origin.commit, origin.name, file_offset, piece.size - start
            )
        except Exception as error:  # the errors of the hub's client have no common base class
            self._stop_using_hub(origin, str(hub_api.classify_error(error)))

    def _stop_using_hub(self, origin: HubOrigin, reason: str) -> None:
        self._failed_repositories.add(origin.repository)
        logger.debug("fetching %s from the paired machine, because the hub failed: %s", origin.repository, reason)

    def _read_from_host(self, piece: TaskFilePiece, start: int) -> Generator[bytes]:
        """Yield the piece from its byte `start` on, and an empty chunk whenever nothing has arrived for a while."""
        with self._open_stream(PIECE, piece.digest, start) as stream, suppress(ConnectionError):
            stream.settimeout(POLL_INTERVAL_S)
            while True:
                try:
                    chunk = stream.recv(CHUNK_BYTES)
                    if not chunk:
                        break
                except TimeoutError:
                    chunk = b""
                yield chunk
        # The stream ended early: the link is down, or the host has restarted and has no task yet.
        time.sleep(POLL_INTERVAL_S)
        yield b""


def _contains_piece(path: Path, piece: TaskFilePiece) -> bool:
    with suppress(OSError):
        return hash_range(path, piece.offset, piece.size) == piece.digest
    return False


def _write_piece(chunks: Iterator[bytes], path: Path, piece: TaskFilePiece) -> None:
    with path.open("r+b") as file:
        file.seek(piece.offset)
        file.writelines(chunks)
