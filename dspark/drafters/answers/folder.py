"""Persists an `AnswerMemory`, the earlier answers from which drafts are looked up, so that it survives a restart.

A *scope* is the set of requests that may learn from each other's answers: those with one API key and `cache_salt`. The
verifier derives each scope's number from a random secret, and its workers see only the numbers. The secret is stored
too, so a restarted verifier gets the same numbers, and no other verifier can find its scopes in a worker's file.

The file's layout is `_MAGIC`, the secret, each scope's (number, length, tokens), and a checksum of all that and of the
target's identity.
"""

import errno
import hashlib
import logging
import os
import secrets
import stat
import struct
import threading
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import BinaryIO, Literal

import numpy as np

from dspark import system
from dspark.drafters.answers.memory import MAX_SCOPES, SCOPE_TOKENS, AnswerMemory, Tokens
from dspark.errors import UserError
from dspark.targets.checkpoint_line import in_line
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import TargetOutline

logger = logging.getLogger(__name__)

SAVE_AFTER_S = 30.0
"""The delay between a new answer and the next write of the file, which bounds what a crash can lose."""
MAX_WORKERS = 64
_MAGIC = b"dspark answers 1"
_SECRET_BYTES = 16
_CHECKSUM_BYTES = 32
_SCOPE_HEADER = struct.Struct("<QI")
_MAX_FILE_BYTES = len(_MAGIC) + _SECRET_BYTES + MAX_SCOPES * (_SCOPE_HEADER.size + 4 * SCOPE_TOKENS) + _CHECKSUM_BYTES


def identify_target(target: TargetOutline, checkpoint_line: str | None) -> str:
    """Return what an `AnswerFile` belongs to: the target's weights, or else its line and the meaning of its tokens."""
    if checkpoint_line is None:
        return target.identity()
    line_identity = in_line(target, checkpoint_line).identity()
    return f"{line_identity} {target.config.vocab_size} {tokenizer_hash(target.tokenizer()).hex()}"


class AnswerFile:
    """This process's file of answers, which is loaded into `memory` and written back in a background thread.

    `target` is from `identify_target`. `memory` is None for a verifier that only stores its `secret`. Workers may share
    a folder, and each takes the first file that no other has locked. Raises UserError if the folder cannot be used.
    """

    def __init__(
        self, folder: Path, role: Literal["verifier", "worker"], target: str, memory: AnswerMemory | None
    ) -> None:
        self._target_digest = hashlib.sha256(target.encode()).digest()
        self._memory = memory
        self.secret = secrets.token_bytes(_SECRET_BYTES)
        self._timer: threading.Timer | None = None  # set while there are unsaved answers
        self._write_lock = threading.Lock()
        names = [role] if role == "verifier" else [f"{role}-{number}" for number in range(1, MAX_WORKERS + 1)]
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            paths = (folder / f"{self._target_digest.hex()[:16]}-{name}.answers" for name in names)
            if (claimed := next(filter(None, map(_try_lock, paths)), None)) is None:
                raise UserError(f"--answers-folder {folder}: another {role} is using it: give each a folder of its own")
            self.path, self._lock_file = claimed
            if not self._read():
                self._write()  # The secret must survive a crash, and an unwritable folder must be reported now.
        except OSError as error:
            raise UserError(f"--answers-folder {folder}: {error.strerror}: name a folder that you can write") from None
        if memory is not None:
            memory.on_change = self._save_soon

    def close(self) -> None:
        """Write any unsaved answers, and release the file's lock."""
        if (timer := self._timer) is not None:
            timer.cancel()
        self._save()
        with self._write_lock:
            self._lock_file.close()

    def _save_soon(self) -> None:
        if self._timer is None:
            timer = self._timer = threading.Timer(SAVE_AFTER_S, self._save)
            timer.daemon = True
            timer.start()

    def _save(self) -> None:
        with self._write_lock:
            if self._timer is None or self._lock_file.closed:
                return
            self._timer = None
            try:
                self._reclaim_if_removed()
                self._write()
            except OSError as error:
                logger.warning("%s cannot be written (%s): a restart will forget answers", self.path, error.strerror)

    def _reclaim_if_removed(self) -> None:
        """Create the folder and the lock again if somebody has deleted them. Raises OSError."""
        lock_path = self.path.with_suffix(".lock")
        if lock_path.exists() and os.path.samestat(lock_path.stat(), os.fstat(self._lock_file.fileno())):
            return
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if (claimed := _try_lock(self.path)) is None:
            raise OSError(errno.EAGAIN, "another process is using it")
        self._lock_file.close()
        _, self._lock_file = claimed

    def _write(self) -> None:
        """Replace the file atomically.

        The temporary file has a fixed name, so that crashes do not accumulate copies. The file lock makes that safe.
        """
        temporary_path = self.path.with_suffix(".new")
        checksum = hashlib.sha256(self._target_digest)
        scopes = self._memory.contents() if self._memory else ()
        parts = (_SCOPE_HEADER.pack(scope, len(tokens)) + tokens.astype("<i4").tobytes() for scope, tokens in scopes)
        temporary_path.unlink(missing_ok=True)
        with open(temporary_path, "xb", opener=system.open_private) as file:
            for part in chain([_MAGIC + self.secret], parts):
                checksum.update(part)
                file.write(part)
            file.write(checksum.digest())
            file.flush()
            os.fsync(file.fileno())
        temporary_path.replace(self.path)

    def _read(self) -> bool:
        """Load the secret and the answers. Return False if the file is missing or unusable."""
        try:
            secret, scopes = self._parse(_read_private_file(self.path))
        except FileNotFoundError:
            return False
        except (OSError, ValueError, struct.error) as error:
            logger.warning("%s is ignored and written anew: %s", self.path, error)
            return False
        self.secret = secret
        if self._memory is not None:
            for scope, tokens in scopes:
                self._memory.add(scope, tokens)
        return True

    def _parse(self, content: bytes) -> tuple[bytes, list[tuple[int, Tokens]]]:
        body = content[:-_CHECKSUM_BYTES]
        header_bytes = len(_MAGIC) + _SECRET_BYTES
        if not body.startswith(_MAGIC) or len(body) < header_bytes:
            raise ValueError("it is no file of answers that this release writes")
        if hashlib.sha256(self._target_digest + body).digest() != content[-_CHECKSUM_BYTES:]:
            raise ValueError("it is damaged, or of another target")
        return body[len(_MAGIC) : header_bytes], list(_parse_scopes(body, header_bytes))


def _parse_scopes(body: bytes, offset: int) -> Iterator[tuple[int, Tokens]]:
    while offset < len(body):
        scope, length = _SCOPE_HEADER.unpack_from(body, offset)
        yield scope, np.frombuffer(body, "<i4", length, offset + _SCOPE_HEADER.size)
        offset += _SCOPE_HEADER.size + 4 * length


def _read_private_file(path: Path) -> bytes:
    with open(path, "rb", opener=system.open_private) as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode) or not system.is_owned_by_user(path, status):
            raise ValueError("it is no file of this user")
        return file.read(min(status.st_size, _MAX_FILE_BYTES))


def _try_lock(path: Path) -> tuple[Path, BinaryIO] | None:
    """Lock an answer file. Return its path and its open lock file, or None if another process holds it."""
    lock = open(path.with_suffix(".lock"), "ab", opener=system.open_private)  # noqa: SIM115 (it is held until `close`)
    if not system.try_lock(lock.fileno()):
        lock.close()
        return None
    return path, lock
