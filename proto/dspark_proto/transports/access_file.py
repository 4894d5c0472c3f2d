"""Reads the files that grant access, such as API keys, public CURVE keys and CA certificates, and follows them.

All such files obey the same rules:

- At a start, any flaw is an error, since the user is there to fix it.
- Later, the valid lines count at once, and only they do. So a broken line never keeps a revoked key alive.
- A missing, unreadable or empty file keeps its keys for ``GRACE_S``, and then admits nobody. An editor, or a shell's
  ``command > file``, leaves the file in that state for a moment. A file with only comments is not empty.
"""

import functools
import logging
import stat
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from . import settings_files
from .text_file import SettingsLine, TextFileError, decode, entries

logger = logging.getLogger(__name__)

GRACE_S = 2.0
_POLL_INTERVAL_S: Final = 0.25
_UNCHANGING: Final = (0,)
"""The stamp of a pipe, which is read once."""

type KeySelector[Key] = Callable[[list[SettingsLine]], tuple[list[Key], list[str]]]
"""Returns the valid keys among a file's lines, and a message for each flaw, which begins with the file's path."""


class AccessFileError(ValueError):
    """A file that grants access has a flaw. The message begins with its path."""


class NoKeyError(AccessFileError):
    """The file can be read, and has no key."""


def read_keys[Key](path: Path, select: KeySelector[Key]) -> list[Key]:
    """Return the keys of a file at a start. Raises :class:`AccessFileError` for any flaw, and if there is no key."""
    keys, flaws = _parse(_read(path), path, select)
    if flaws:
        raise AccessFileError(flaws[0])
    if not keys:
        raise NoKeyError(f"{path}: it has no key: write one a line into it")
    return keys


class AccessFile[Key]:
    """The keys that a file grants now. It is thread-safe, and never raises: :func:`read_keys` checks a start."""

    def __init__(self, path: Path, select: KeySelector[Key]) -> None:
        self.path = path
        self._select = select
        self._lock = threading.Lock()
        self._keys: tuple[Key, ...] = ()
        self._stamp: tuple[int, ...] = ()  # of the version that `_keys` is from
        self._absent_since_s: float | None = None
        self._flaw = ""
        self._can_change = settings_files.can_reopen(path)
        self._refresh()
        self._logged_state: tuple[tuple[Key, ...], str] = (self._keys, "")
        if self._can_change:
            _follow(self)

    def current(self) -> tuple[Key, ...]:
        """Return the keys that are valid now, and log how they have changed since the last call."""
        self._refresh()
        keys, flaw = self._keys, self._flaw
        if (keys, flaw) != self._logged_state:
            self._logged_state = (keys, flaw)
            level, event = (logging.WARNING, "renewal_failed") if flaw else (logging.INFO, "renewed")
            change = flaw or f"{self.path} has changed"
            logger.log(level, "%s (valid keys: %d)", change, len(keys), extra={"fields": {"event": event}})
        return keys

    def _refresh(self) -> None:
        with self._lock:
            stamp = file_stamp(self.path) if self._can_change else _UNCHANGING
            if stamp and stamp == self._stamp:
                return
            try:
                content = _read(self.path, may_be_pipe=not self._can_change)
                if not content.strip():
                    raise NoKeyError(f"{self.path}: it is empty")
            except AccessFileError as error:
                self._stamp = ()  # try again next time: a lack of file descriptors passes without a change of stamp
                self._note_absence(str(error))
                return
            keys, flaws = _parse(content, self.path, self._select)
            self._keys = tuple(keys)
            self._flaw = flaws[0] if flaws else ""
            self._stamp = stamp
            self._absent_since_s = None

    def _note_absence(self, reason: str) -> None:
        now_s = time.monotonic()
        if self._absent_since_s is None:
            self._absent_since_s = now_s
        if not self._keys or now_s - self._absent_since_s >= GRACE_S:
            self._keys = ()
            self._flaw = reason


def file_stamp(path: Path) -> tuple[int, ...]:
    """Return a value that changes when the file is written, chmod-ed or replaced, even behind a symbolic link."""
    try:
        status = path.stat()
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_ctime_ns, status.st_mtime_ns  # Windows' ctime never changes


def _read(path: Path, *, may_be_pipe: bool = True) -> bytes:
    """Return a file's content. Raises :class:`AccessFileError`."""
    try:
        is_pipe = may_be_pipe and settings_files.is_transient(path)
        if not (is_pipe or stat.S_ISREG(path.stat().st_mode)):
            raise AccessFileError(f"{path}: it is no regular file: give a file with the keys")
        return settings_files.read(path, is_watched=True).content
    except FileNotFoundError:
        raise AccessFileError(f"{path}: no such file: write the keys into it") from None
    except OSError as error:
        raise AccessFileError(f"{path}: {error.strerror}") from None


def _parse[Key](content: bytes, path: Path, select: KeySelector[Key]) -> tuple[list[Key], list[str]]:
    """Return the valid keys and the flaws. A line that is not UTF-8 is a flaw like any other."""
    try:
        return select(entries(content, path))
    except TextFileError as error:
        text_lines = [line if _is_text(line, path) else b"" for line in content.splitlines()]
        keys, flaws = select(entries(b"\n".join(text_lines), path))
        return keys, [str(error), *flaws]


def _is_text(line: bytes, path: Path) -> bool:
    try:
        decode(line, path)
    except TextFileError:
        return False
    return True


_followed_files: weakref.WeakSet[AccessFile[Any]] = weakref.WeakSet()
_followed_files_lock = threading.Lock()


def _follow(file: AccessFile[Any]) -> None:
    """Refresh a file in the background for as long as it is in use.

    Otherwise the grace would begin with the next client, who could use a key that was deleted hours ago.
    """
    with _followed_files_lock:
        _followed_files.add(file)
        _start_polling()


@functools.cache
def _start_polling() -> None:
    def refresh_all() -> None:
        with _followed_files_lock:
            files = list(_followed_files)
        for file in files:
            file._refresh()

    def keep_polling() -> None:
        while True:
            time.sleep(_POLL_INTERVAL_S)
            refresh_all()

    threading.Thread(target=keep_polling, name="dspark-access-files", daemon=True).start()
