"""Creates and checks files that only their owner may read, such as keys and captures."""

import ctypes
import os
import stat
import sys
from ctypes import c_uint32, c_void_p
from pathlib import Path


def open_private(path: str | Path, flags: int, dir_fd: int | None = None) -> int:
    """Open a binary file as `os.open` does. If this creates the file, only its owner can read it.

    The call neither follows a symbolic link nor blocks on a named pipe.
    """
    if sys.platform == "win32":
        return _open_private_on_windows(path, flags)
    else:
        return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=dir_fd)


def describe_exposure(path: Path, file_stat: os.stat_result) -> str | None:
    """Return a warning if other users have access to a file, and otherwise None.

    The warning includes the command that removes their access. Windows' administrators are trusted like root.
    """
    if sys.platform == "win32":
        other_sids = win32_security.read_access(path, win32_security.READ_OR_MODIFY_RIGHTS).others
        if other_sids:
            user_sid = win32_security.current_user_sid()
            to_remove = " ".join(f"*{sid}" for sid in other_sids)
            return f'others may read it: icacls "{path}" /inheritance:r /grant:r *{user_sid}:F /remove {to_remove}'
    elif file_stat.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        return f"others may read it (mode {stat.S_IMODE(file_stat.st_mode):o}): chmod 600 {path}"
    return None


if sys.platform == "win32":
    import msvcrt

    from . import win32, win32_security

    CREATE_NEW = 1
    CREATE_ALWAYS = 2
    OPEN_EXISTING = 3
    OPEN_ALWAYS = 4
    FILE_SHARE_READ = 0x1
    FILE_SHARE_WRITE = 0x2
    FILE_SHARE_DELETE = 0x4
    FILE_ATTRIBUTE_NORMAL = 0x80
    FILE_FLAG_OPEN_REPARSE_POINT = 0x200000

    class SECURITY_ATTRIBUTES(ctypes.Structure):
        _fields_ = (("nLength", c_uint32), ("lpSecurityDescriptor", c_void_p), ("bInheritHandle", ctypes.c_int))

    def _open_private_on_windows(path: str | Path, flags: int) -> int:
        """Call `CreateFileW` directly, because `os.open` cannot give a new file an ACL."""
        if flags & os.O_WRONLY:
            rights = win32_security.GENERIC_WRITE | win32_security.FILE_READ_ATTRIBUTES
        elif flags & os.O_RDWR:
            rights = win32_security.GENERIC_READ | win32_security.GENERIC_WRITE
        else:
            rights = win32_security.GENERIC_READ

        if not flags & os.O_CREAT:
            disposition = OPEN_EXISTING
        elif flags & os.O_EXCL:
            disposition = CREATE_NEW
        elif flags & os.O_TRUNC:
            disposition = CREATE_ALWAYS
        else:
            disposition = OPEN_ALWAYS

        attributes = SECURITY_ATTRIBUTES(ctypes.sizeof(SECURITY_ATTRIBUTES), win32_security.private_descriptor(), False)
        handle = win32.kernel32.CreateFileW(
            str(path),
            c_uint32(rights),
            FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE,
            ctypes.byref(attributes),
            disposition,
            FILE_ATTRIBUTE_NORMAL | FILE_FLAG_OPEN_REPARSE_POINT,
            None,
        )
        return msvcrt.open_osfhandle(win32.check(handle), (flags & os.O_APPEND) | os.O_NOINHERIT)
