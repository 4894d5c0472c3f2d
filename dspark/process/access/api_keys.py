"""Reads the API keys that the server accepts. It imports nothing heavy, so that a bad file is refused at once.

A key file has one key on each line, either in the clear or as `sha256:HEX`. People also write labels such as `alice:`
there. A line that looks like a label is refused, since it would otherwise be an easily guessed key.
"""

import hashlib
import logging
import os
import re
import stat
import time
from collections.abc import Iterable
from pathlib import Path

from dspark import system
from dspark.errors import UserError
from dspark_proto.transports import settings_files
from dspark_proto.transports.text_file import SettingsLine, TextFileError, entries

logger = logging.getLogger(__name__)

KEY_VARIABLE = "VLLM_API_KEY"
MISSING_GRACE_S = 2.0
"""The time for which the keys of a missing file still hold, so that an editor can replace it."""
_HASH_PREFIX = "sha256:"
_OPTION = "--api-key-file"
_LABEL = re.compile(r".*\s.*|.*:|\[.*\]|\W+")
"""A line whose form shows that it is a heading, a label or a rule: `API keys`, `alice:`, `[team]` or `-----`."""
_LONG_KEY_CHARACTERS = 20
"""The length from which a line is taken for a random key or a hash, and not for a name."""


class NoKeyError(UserError):
    """The file can be read, and has no key."""


def read_api_keys(path: Path) -> tuple[str, ...]:
    """Return the keys or hashes in a server's file. A `#` at a line's start or after white space begins a comment.

    Raises UserError for any flaw, also when there is no key: an endpoint that was meant to be guarded must not start
    open.
    """
    keys, errors = _read_valid_keys(path)
    if errors:
        raise errors[0]
    return tuple(keys)


def _read_lines(path: Path) -> list[SettingsLine]:
    try:
        if not (settings_files.is_transient(path) or path.is_file()):
            raise UserError(f"{_OPTION} {path}: no such file: write one key a line into it")
        lines = entries(settings_files.read(path, is_watched=True).content, path)
    except OSError as error:
        raise UserError(f"{_OPTION} {path}: {error.strerror}") from None
    except TextFileError as error:
        raise UserError(f"{_OPTION} {error}") from None
    if not lines:
        raise NoKeyError(f"{_OPTION} {path}: it has no key: write one a line into it, or leave the option out")
    return lines


def _select_keys(lines: list[SettingsLine]) -> tuple[list[str], list[UserError]]:
    """Return the lines that are keys or hashes, and an error for each other line."""
    has_long_key = any(len(line.text) >= _LONG_KEY_CHARACTERS and not _LABEL.fullmatch(line.text) for line in lines)
    keys = []
    errors = []
    for line in lines:
        where = f"{_OPTION} {line.where}"
        # A short line such as `team-a` could be a key. Among long keys, it is more likely the label of a key.
        is_short_label = len(line.text) < _LONG_KEY_CHARACTERS and (line.text.isalpha() or has_long_key)
        try:
            check_api_key(line.text, where)
            if is_short_label or _LABEL.fullmatch(line.text):
                remedy = "put # before it, or if it is a key, store its hash or choose a long random key"
                raise UserError(f"{where}: it looks like a label: {remedy}")
            keys.append(line.text)
        except UserError as error:
            errors.append(error)
    return keys, errors


def _is_world_readable(path: Path) -> bool:
    """Return whether every user of this machine may read a file.

    Kubernetes mounts a Secret with mode 644, but only into the pod, which has no other users.
    """
    is_mounted_secret = "KUBERNETES_SERVICE_HOST" in os.environ or (path.parent / "..data").is_symlink()
    if not system.IS_POSIX or is_mounted_secret:
        return False
    try:
        status = path.stat()
    except OSError:  # this process has inherited only the file's content, and its parent has checked the mode
        return False
    return stat.S_ISREG(status.st_mode) and bool(status.st_mode & stat.S_IROTH)


def _read_valid_keys(path: Path) -> tuple[list[str], list[UserError]]:
    """Return the keys of a server's file that are safe to accept, and what is wrong with the others."""
    keys, errors = _select_keys(_read_lines(path))
    hashes = [key for key in keys if key.startswith(_HASH_PREFIX)]
    if hashes != keys and _is_world_readable(path):
        remedy = f"run `chmod o-r {path}`, or store only their hashes"
        return hashes, [*errors, UserError(f"{_OPTION} {path}: all users can read its keys: {remedy}")]
    return keys, errors


def key_to_send(path: Path) -> str:
    """Return the first unhashed key of a client's --api-key-file, which may be the server's file. Raises UserError."""
    lines = _read_lines(path)
    keys, _ = _select_keys(lines)
    # Lines that look like labels are tried last. Such a line can still be a key, if the server has its hash.
    for key in [*keys, *(line.text for line in lines)]:
        if not key.startswith(_HASH_PREFIX):
            return key
    raise UserError(f"--api-key-file {path}: it has only hashes, and a client needs the key itself")


def check_api_key(key: str, where: str = "--api-key") -> None:
    """Raise UserError for an empty key or a malformed hash, without quoting it.

    An empty key usually comes from a shell variable that is not set.
    """
    if not key.strip():
        raise UserError(f"{where}: the key is empty: give one, or leave the option out")
    if key.startswith(_HASH_PREFIX) and not re.fullmatch("[0-9a-fA-F]{64}", key.strip().removeprefix(_HASH_PREFIX)):
        raise UserError(f"{where}: write 64 hex digits after {_HASH_PREFIX}, and nothing else")


def read_key_variable() -> str | None:
    """Return the key in vLLM's variable, which guards a server whose options give none. Raises UserError."""
    key = os.environ.get(KEY_VARIABLE, "").strip()
    if key:
        check_api_key(key, KEY_VARIABLE)
    return key or None


def read_key_variable_to_send() -> str | None:
    """Return the key in vLLM's variable for a client, or None if it has none, or only a hash."""
    key = os.environ.get(KEY_VARIABLE, "").strip()
    return key if key and not key.startswith(_HASH_PREFIX) else None


def digest(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()


def key_digests(keys: Iterable[str]) -> tuple[bytes, ...]:
    """Return the SHA-256 digest of each key. The keys must have passed `check_api_key`."""
    return tuple(
        bytes.fromhex(key.removeprefix(_HASH_PREFIX)) if key.startswith(_HASH_PREFIX) else digest(key.strip().encode())
        for key in keys
    )


class KeyFile:
    """The key digests of a file that may change while the server runs. Raises UserError for a flaw at the start.

    It fails closed: a key is accepted only while the file has a valid line for it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._can_change = settings_files.can_reopen(path)
        self._version = self._read_file_version()
        self._digests = key_digests(read_api_keys(path))
        self._last_seen_s = time.monotonic()

    def digests(self) -> tuple[bytes, ...]:
        """Return the digests of the file's valid lines."""
        version = self._read_file_version()
        if version:
            self._last_seen_s = time.monotonic()
        elif time.monotonic() < self._last_seen_s + MISSING_GRACE_S:
            return self._digests
        if version != self._version:
            self._version = version
            self._digests = self._read_again()
        return self._digests

    def _read_again(self) -> tuple[bytes, ...]:
        try:
            keys, errors = _read_valid_keys(self._path)
        except UserError as error:
            keys, errors = [], [error]
        if errors:
            logger.warning("%s (%d API keys are accepted)", errors[0], len(keys))
        else:
            logger.info("%s: %d API keys", self._path, len(keys))
        return key_digests(keys)

    def _read_file_version(self) -> tuple[int, ...]:
        if not self._can_change:
            return ()
        try:
            status = self._path.stat()
        except OSError:
            return ()
        return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
