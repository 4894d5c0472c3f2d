"""Reads the small files that options name, such as a configuration or a key, even if they are pipes.

People pipe such a file to keep a secret off the disk. A second read of a pipe finds nothing or blocks, and a path such
as ``/dev/stdin`` or ``/dev/fd/63`` means something else in every process. This module calls both kinds *transient*.

Invariants:

- ``read`` opens a pipe once in a process, and returns the same content from then on.
- A child that has inherited its parent's files never opens a transient path.
- A regular file that the server watches for changes is never inherited, so that a child sees those changes too.
"""

import errno
import os
import re
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from .. import system

MAX_BYTES: Final = 64 << 20
"""The most that is read, so that an endless pipe, or weights given by mistake, cannot exhaust the memory."""

_DESCRIPTOR_PATH: Final = re.compile(r"/dev/(stdin|tty)|(/dev|/proc/[\w-]+)/fd/\d+")
_WINDOWS_PIPE_PREFIX: Final = "\\\\.\\pipe\\"
_MAX_LINK_DEPTH: Final = 40


@dataclass(frozen=True, slots=True)
class SettingsFile:
    """The content of a file. ``exposure`` is a warning if the file is transient and other users can access it."""

    content: bytes = field(repr=False)
    is_regular: bool
    exposure: str | None = None


_files: dict[str, SettingsFile] = {}
"""The files that a child process inherits, by their absolute paths."""
_inherited_paths: set[str] = set()
"""The paths whose content another process has read."""
_is_child = False
"""Whether the user's descriptors belong to the parent, and not to this process."""


def read(path: Path, *, is_watched: bool = False) -> SettingsFile:
    """Return a file's content, and keep it for child processes. Raises OSError.

    ``is_watched`` says that the caller follows changes of the file, as it does for a list of keys.
    """
    absolute_path = os.path.abspath(path)
    if _is_in_memory(absolute_path):
        return _files[absolute_path]
    if _is_child and is_transient(path):
        raise OSError(errno.ESPIPE, "this pipe belongs to the process that started this one: give a regular file")
    file = read_afresh(path)
    if not (is_watched and file.is_regular) or _names_descriptor(absolute_path):
        _files[absolute_path] = file
    return file


def read_afresh(path: Path) -> SettingsFile:
    """Read a file whether or not it was read before, and keep nothing. Raises OSError."""
    names_descriptor = _names_descriptor(os.path.abspath(path))
    with path.open("rb") as opened:
        status = os.fstat(opened.fileno())
        is_regular = stat.S_ISREG(status.st_mode)
        is_named_pipe = not names_descriptor and stat.S_ISFIFO(status.st_mode)
        is_redirected_file = names_descriptor and is_regular
        if is_redirected_file:
            opened.seek(0)  # on macOS, it shares its position with the descriptor
        # The mode of an anonymous pipe or a terminal says nothing about who can read it.
        exposure = system.describe_exposure(path, status) if is_named_pipe or is_redirected_file else None
        content = opened.read(MAX_BYTES + 1)
    if len(content) > MAX_BYTES:
        raise OSError(errno.EFBIG, f"it is larger than {MAX_BYTES >> 20} MiB")
    return SettingsFile(content, is_regular, exposure)


def is_transient(path: Path) -> bool:
    """Return whether ``path`` is a pipe or one of this process's descriptors, which no other process can read again."""
    absolute_path = os.path.abspath(path)
    try:
        return _names_descriptor(absolute_path) or stat.S_ISFIFO(path.stat().st_mode)
    except OSError, ValueError:
        # A script may remove its FIFO once it has written to it.
        return absolute_path in _files and not _files[absolute_path].is_regular


def exists(path: Path) -> bool:
    """Return whether ``read`` has something to read. An inherited path need not exist in this process."""
    return _is_in_memory(os.path.abspath(path)) or is_transient(path) or os.path.exists(path)


def can_reopen(path: Path) -> bool:
    """Return whether a library that opens ``path`` by itself, as often as it likes, gets what the user meant."""
    if not is_transient(path):
        return True
    return not (_is_child or _is_in_memory(os.path.abspath(path))) and path.is_file()


def snapshot() -> dict[str, SettingsFile]:
    """Return what a child process must ``inherit`` to get the settings that this process has read."""
    return dict(_files)


def inherit(files: Mapping[str, SettingsFile], *, is_child: bool) -> None:
    """Take over the files of a ``snapshot``.

    ``is_child`` says that the user's descriptors belong to the parent. It is False after an ``exec``, which keeps them.
    """
    global _is_child
    _is_child = is_child
    _inherited_paths.update(files)
    _files.update(files)


def _is_in_memory(absolute_path: str) -> bool:
    return absolute_path in _files and (not _files[absolute_path].is_regular or absolute_path in _inherited_paths)


def _names_descriptor(path: str) -> bool:
    """Return whether an absolute path, or a symbolic link's target, is like ``/dev/stdin``.

    A pipe of Windows counts too. It must be recognised by its name, because even ``stat`` would connect to it.
    """
    for _ in range(_MAX_LINK_DEPTH):
        if _DESCRIPTOR_PATH.fullmatch(path) or path.lower().startswith(_WINDOWS_PIPE_PREFIX):
            return True
        if not os.path.islink(path):
            break
        path = os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path)))
    return False
