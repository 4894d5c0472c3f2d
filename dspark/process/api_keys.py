"""Reads the API keys that the server accepts. It imports nothing heavy, so that a bad file is refused at once."""

from __future__ import annotations

import hashlib
import logging
import os
import re
from collections.abc import Iterable
from pathlib import Path

from dspark.errors import UserError
from dspark_proto.transports import settings_files
from dspark_proto.transports.text_file import TextFileError, entries

logger = logging.getLogger(__name__)

KEY_VARIABLE = "VLLM_API_KEY"
_HASHED = "sha256:"


class NoKeyError(UserError):
    """The file can be read, and has no key."""


def read_api_keys(path: Path, option: str) -> tuple[str, ...]:
    """Return the keys or their hashes, one per line. A `#` at a line's start or after white space begins a comment.

    Raises UserError, which names the option, also when there is no key: an endpoint that was meant to be guarded must
    not start open.
    """
    if not (settings_files.is_transient(path) or path.is_file()):
        raise UserError(f"{option} {path}: no such file: write one key a line into it")
    try:
        lines = entries(settings_files.read(path, is_watched=True).content, path)
    except OSError as error:
        raise UserError(f"{option} {path}: {error.strerror}") from None
    except TextFileError as error:
        raise UserError(f"{option} {error}") from None
    if not lines:
        raise NoKeyError(f"{option} {path}: it has no key: write one a line into it, or leave the option out")
    for line in lines:
        check_api_key(line.text, f"{option} {line.where}")
    return tuple(line.text for line in lines)


def key_to_send(path: Path) -> str:
    """Return the first unhashed key of a client's --api-key-file, which may be the server's file. Raises UserError."""
    for key in read_api_keys(path, "--api-key-file"):
        if not key.startswith(_HASHED):
            return key
    raise UserError(f"--api-key-file {path}: it has only hashes, and a client needs the key itself")


def check_api_key(key: str, where: str = "--api-key") -> None:
    """Raise UserError for an empty key or a malformed hash, without quoting it.

    An empty key usually comes from a shell variable that is not set.
    """
    if not key.strip():
        raise UserError(f"{where}: the key is empty: give one, or leave the option out")
    if key.startswith(_HASHED) and not re.fullmatch("[0-9a-fA-F]{64}", key.strip().removeprefix(_HASHED)):
        raise UserError(f"{where}: write 64 hex digits after {_HASHED}, and nothing else")


def read_key_variable() -> str | None:
    """Return the key in vLLM's variable, which guards a server whose options give none. Raises UserError."""
    key = os.environ.get(KEY_VARIABLE, "").strip()
    if key:
        check_api_key(key, KEY_VARIABLE)
    return key or None


def read_key_variable_to_send() -> str | None:
    """Return the key in vLLM's variable for a client, or None if it has none, or only a hash."""
    key = os.environ.get(KEY_VARIABLE, "").strip()
    return key if key and not key.startswith(_HASHED) else None


def digest(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()


def read_key_digests(path: Path) -> tuple[bytes, ...]:
    """Digests of the keys in the file. Raises UserError for a file that cannot be used."""
    return key_digests(read_api_keys(path, "api_key_file"))


def key_digests(keys: Iterable[str]) -> tuple[bytes, ...]:
    """Return the SHA-256 digest of each key. The keys must have passed `check_api_key`."""
    return tuple(
        bytes.fromhex(key.removeprefix(_HASHED)) if key.startswith(_HASHED) else digest(key.strip().encode())
        for key in keys
    )


class KeyFile:
    """The digests of a file that may change while the endpoint runs. Raises UserError if it cannot be used at first."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._can_change = settings_files.can_reopen(path)
        self._version = self._stat()
        self._digests = read_key_digests(path)

    def digests(self) -> tuple[bytes, ...]:
        """Return the digests of the file's last readable version. Deleting the last key revokes it like any other."""
        version = self._stat()
        if version != self._version:
            self._version = version
            try:
                self._digests = read_key_digests(self._path)
                logger.info("%s: %d API keys", self._path, len(self._digests))
            except NoKeyError:
                self._digests = ()
                logger.warning("%s has no API key: every request is refused", self._path)
            except UserError as error:
                logger.warning("%s (the keys stay as they were)", error)
        return self._digests

    def _stat(self) -> tuple[int, ...]:
        if not self._can_change:
            return ()
        try:
            status = self._path.stat()
        except OSError:
            return ()
        return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
