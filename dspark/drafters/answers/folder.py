"""Keeps a memory of answers in a file, across restarts.

A file is `_MAGIC`, a secret, then for each scope its number, its length and its tokens, and a checksum that also covers
the target's identity. A verifier derives its scopes under that secret. So its file is its identity: with it, the
verifier finds its scopes again, also in its workers' files, and no other verifier does.
"""

from __future__ import annotations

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
from dspark.drafters.answers.memory import SCOPE_TOKENS, SCOPES, AnswerMemory, Tokens
from dspark.errors import UserError

logger = logging.getLogger(__name__)

SAVE_AFTER_S = 30.0
"""From a new answer to the writing of the file: a crash loses no more."""
MOST_WORKERS = 64
_MAGIC = b"dspark answers 1"
_SECRET_BYTES = 16
_CHECKSUM_BYTES = 32
_SCOPE = struct.Struct("<QI")
_MOST_BYTES = len(_MAGIC) + _SECRET_BYTES + SCOPES * (_SCOPE.size + 4 * SCOPE_TOKENS) + _CHECKSUM_BYTES


class AnswerFile:
    """Fills the memory from this process's file in the folder, and writes it back in a thread. Raises UserError.

    target: its identity. memory: None for a verifier that keeps only its `secret`. Workers may share a folder, and each
    takes the first file that no other holds.
    """

    def __init__(
        self, folder: Path, role: Literal["verifier", "worker"], target: str, memory: AnswerMemory | None
    ) -> None:
        self._target = hashlib.sha256(target.encode()).digest()
        self._memory = memory
        self.secret = secrets.token_bytes(_SECRET_BYTES)
        self._timer: threading.Timer | None = None
        self._writing = threading.Lock()
        names = [role] if role == "verifier" else [f"{role}-{number}" for number in range(1, MOST_WORKERS + 1)]
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            paths = (folder / f"{self._target.hex()[:16]}-{name}.answers" for name in names)
            if (claimed := next(filter(None, map(_claim, paths)), None)) is None:
                raise UserError(f"--answers-folder {folder}: another {role} is using it: give each a folder of its own")
            self.path, self._lock = claimed
            if not self._read():
                self._write()  # the secret must outlast a crash, and a folder that takes no file must show now
        except OSError as error:
            raise UserError(f"--answers-folder {folder}: {error.strerror}: name a folder that you can write") from None
        if memory is not None:
            memory.on_change = self._save_soon

    def close(self) -> None:
        """Write what is new, and leave the file to others."""
        if (timer := self._timer) is not None:
            timer.cancel()
        self._save()
        with self._writing:
            self._lock.close()

    def _save_soon(self) -> None:
        if self._timer is None:
            timer = self._timer = threading.Timer(SAVE_AFTER_S, self._save)
            timer.daemon = True
            timer.start()

    def _save(self) -> None:
        with self._writing:
            if self._timer is None or self._lock.closed:
                return
            self._timer = None
            try:
                self._write()
            except OSError as error:
                logger.warning("%s cannot be written (%s): a restart will forget answers", self.path, error.strerror)

    def _write(self) -> None:
        """Under a fixed name, which the lock allows: so a crash leaves no further copies of the answers behind."""
        new = self.path.with_suffix(".new")
        checksum = hashlib.sha256(self._target)
        scopes = self._memory.contents() if self._memory else ()
        parts = (_SCOPE.pack(scope, len(tokens)) + tokens.astype("<i4").tobytes() for scope, tokens in scopes)
        new.unlink(missing_ok=True)
        with open(new, "xb", opener=system.open_private) as file:
            for part in chain([_MAGIC + self.secret], parts):
                checksum.update(part)
                file.write(part)
            file.write(checksum.digest())
            file.flush()
            os.fsync(file.fileno())
        new.replace(self.path)

    def _read(self) -> bool:
        try:
            secret, scopes = self._parsed(_own_content(self.path))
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

    def _parsed(self, content: bytes) -> tuple[bytes, list[tuple[int, Tokens]]]:
        body = content[:-_CHECKSUM_BYTES]
        head = len(_MAGIC) + _SECRET_BYTES
        if not body.startswith(_MAGIC) or len(body) < head:
            raise ValueError("it is no file of answers that this release writes")
        if hashlib.sha256(self._target + body).digest() != content[-_CHECKSUM_BYTES:]:
            raise ValueError("it is damaged, or of another target")
        return body[len(_MAGIC) : head], list(_scopes(body, head))


def _scopes(body: bytes, at: int) -> Iterator[tuple[int, Tokens]]:
    while at < len(body):
        scope, length = _SCOPE.unpack_from(body, at)
        yield scope, np.frombuffer(body, "<i4", length, at + _SCOPE.size)
        at += _SCOPE.size + 4 * length


def _own_content(path: Path) -> bytes:
    with open(path, "rb", opener=system.open_private) as file:
        facts = os.fstat(file.fileno())
        if not stat.S_ISREG(facts.st_mode) or not system.is_owned_by_user(path, facts):
            raise ValueError("it is no file of this user")
        return file.read(min(facts.st_size, _MOST_BYTES))


def _claim(path: Path) -> tuple[Path, BinaryIO] | None:
    """The path and its lock, unless another process has that."""
    lock = open(path.with_suffix(".lock"), "ab", opener=system.open_private)  # noqa: SIM115 (it is held until `close`)
    if not system.try_lock(lock.fileno()):
        lock.close()
        return None
    return path, lock
