"""Provides file locks, positioned reads, links to open files, sparse files, and private folders."""

import ctypes
import errno
import os
import sys
import threading
from contextlib import closing, suppress
from ctypes import byref, c_uint32, c_void_p
from pathlib import Path

from dspark_proto.system import c_library, open_private

if sys.platform == "win32":
    import msvcrt

    from dspark_proto.system import win32, win32_security

    FSCTL_SET_SPARSE = 0x900C4
    FileEndOfFileInfo = 6
    _position_lock = threading.Lock()
else:
    import fcntl
    import stat

_SPARSE_PROBE_BYTES = 1 << 25
"""The size of the hole with which `supports_sparse_files` tests a disk."""
_DARWIN_AT_FDCWD = -2
_COPY_CHUNK_BYTES = 1 << 24


def is_owned_by_user(path: Path, file_stat: os.stat_result) -> bool:
    """Return whether this user owns `path`. On Windows, a file that the administrators own counts too."""
    if sys.platform == "win32":
        owner = win32_security.read_access(path, rights=0).owner
        return owner in (win32_security.current_user_sid(), win32_security.ADMINISTRATORS_SID)
    else:
        return file_stat.st_uid == os.geteuid()


def read_at(descriptor: int, offset: int, size: int) -> bytes:
    """Read up to `size` bytes from `offset` on. Several threads may do so with one descriptor. Raises OSError."""
    if sys.platform == "win32":
        with _position_lock:  # Windows has no pread, and threads share a descriptor's position
            os.lseek(descriptor, offset, os.SEEK_SET)
            return os.read(descriptor, size)
    else:
        return os.pread(descriptor, size, offset)


def expose_open_file(descriptor: int, path: Path, current_path: Path | None) -> None:
    """Let this process and its children read an open file at `path`, for as long as it stays open. Raises OSError.

    This keeps a model readable after its file was deleted or replaced. `current_path` is the file's present path, or
    None if it was deleted. On Windows it always has a path. The file is copied only if the system has no other way.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            link = f"/proc/{os.readlink('/proc/self')}/fd/{descriptor}"  # `getpid` may be of another PID namespace
            os.close(os.open(link, os.O_RDONLY))
            path.symlink_to(link)
            return
    if sys.platform == "darwin":
        library = c_library()
        if library and library.fclonefileat(descriptor, _DARWIN_AT_FDCWD, bytes(path), 0) == 0:
            return  # on APFS, such a clone takes no space
    if current_path is not None:
        with suppress(OSError):
            os.link(current_path.resolve(), path)
            return
    with path.open("xb") as copy:
        while chunk := read_at(descriptor, copy.tell(), _COPY_CHUNK_BYTES):
            copy.write(chunk)


def try_lock(descriptor: int) -> bool:
    """Lock an open file exclusively until it is closed. Return False if it is already locked. Raises OSError."""
    try:
        if sys.platform == "win32":
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        else:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:
        return False
    return True


class PrivateFolder:
    """An open folder that only this user can write to. It is created if necessary. Raises OSError if it is shared.

    Pass its files to the functions of `os` as `at(name)` with `dir_fd=descriptor`, so that nobody can swap the folder
    by renaming it. Windows has no descriptors for folders, but does not rename one while its lock file is open.
    `lock` is the descriptor to pass to `try_lock`.
    """

    def __init__(self, path: Path) -> None:
        path.mkdir(0o700, parents=True, exist_ok=True)
        if not os.listdir(path):
            _restrict_to_user(path)
        if _is_writable_by_others(path) or not is_owned_by_user(path, path.stat()):
            raise OSError(errno.EPERM, "others can write to it")

        self._path = path.absolute()
        self._path_prefix = ""
        self.descriptor: int | None = None
        if sys.platform == "win32":
            self._path_prefix = _to_extended_length_path(os.path.join(path.resolve(), ""))
            self.lock = self.open("lock", os.O_RDWR | os.O_CREAT)
        else:
            self.lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            self.descriptor = self.lock

    def recreate_if_removed(self) -> None:
        """Open the path anew if the folder was deleted or moved away. Call it without the lock. Raises OSError.

        The descriptor keeps its number, so other threads can go on using it.
        """
        if self.descriptor is None:  # on Windows, the open lock file keeps the folder in place
            return
        with suppress(FileNotFoundError):
            is_in_place = os.path.samestat(self._path.stat(), os.fstat(self.descriptor))
            # A deleted folder is empty. If the open folder has files, somebody swapped it: do not follow the path.
            if is_in_place or self.names():
                return
        with closing(PrivateFolder(self._path)) as recreated:
            os.dup2(recreated.lock, self.descriptor, inheritable=False)

    def at(self, name: str) -> str:
        """Return the path of the file `name`, for use with `dir_fd=descriptor`."""
        return self._path_prefix + name

    def open(self, name: str, flags: int) -> int:
        """Open a file in this folder with `open_private`."""
        return open_private(self.at(name), flags, self.descriptor)

    def names(self) -> list[str]:
        return os.listdir(self._path_prefix or self.descriptor)

    def changed_ns(self) -> int:
        """Return when a file was last added, renamed or removed."""
        return os.stat(self._path_prefix or self.lock).st_mtime_ns

    def unlock(self) -> None:
        """Release the lock that `try_lock(folder.lock)` has taken."""
        if sys.platform == "win32":
            msvcrt.locking(self.lock, msvcrt.LK_UNLCK, 1)
        else:
            fcntl.flock(self.lock, fcntl.LOCK_UN)

    def close(self) -> None:
        os.close(self.lock)


def _restrict_to_user(folder: Path) -> None:
    if sys.platform == "win32":
        information = win32_security.PROTECTED_DACL_SECURITY_INFORMATION | win32_security.DACL_SECURITY_INFORMATION
        descriptor = win32_security.private_descriptor(inheritable=True)
        win32.check(win32.advapi32.SetFileSecurityW(str(folder), c_uint32(information), descriptor))
    else:
        folder.chmod(0o700)


def _is_writable_by_others(folder: Path) -> bool:
    if sys.platform == "win32":
        return bool(win32_security.read_access(folder, win32_security.MODIFY_RIGHTS).others)
    else:
        return bool(folder.stat().st_mode & (stat.S_IWGRP | stat.S_IWOTH))


def _to_extended_length_path(path: str) -> str:
    """Return an absolute Windows path in the form that may exceed 260 characters."""
    prefix = "\\\\?\\"
    path = path.removeprefix(prefix)
    if path.startswith("\\\\"):  # a network share
        path = "UNC\\" + path[2:]
    return prefix + path


def extend_sparse_file(descriptor: int, size: int) -> None:
    """Extend an open file to `size` with a hole. Raises OSError, on Windows also if the disk has no sparse files."""
    if sys.platform == "win32":  # there, `truncate` would write all the zeros
        handle = c_void_p(msvcrt.get_osfhandle(descriptor))
        win32.check(win32.kernel32.DeviceIoControl(handle, FSCTL_SET_SPARSE, None, 0, None, 0, byref(c_uint32()), None))
        end = ctypes.c_int64(size)
        win32.check(
            win32.kernel32.SetFileInformationByHandle(handle, FileEndOfFileInfo, byref(end), ctypes.sizeof(end))
        )
    else:
        os.ftruncate(descriptor, size)


def supports_sparse_files(descriptor: int) -> bool:
    """Extend an empty scratch file, and return whether that took no disk space. Raises as `extend_sparse_file` does."""
    extend_sparse_file(descriptor, _SPARSE_PROBE_BYTES)
    if sys.platform == "win32":
        return True
    else:
        allocated_bytes = 512 * os.fstat(descriptor).st_blocks
        return allocated_bytes < _SPARSE_PROBE_BYTES // 2
