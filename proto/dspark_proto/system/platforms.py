"""Says which operating system this is, and gives access to its C library."""

import ctypes
import sys
from typing import Final

IS_POSIX: Final = sys.platform != "win32"
"""Whether there are process groups, Unix sockets and shared memory. Clusters and parallel ranks need them."""
IS_LINUX: Final = sys.platform == "linux"
"""Whether this is Linux, which alone has abstract sockets and lets a server listen on a port reserved for it."""


def c_library() -> ctypes.CDLL | None:
    """Return this process's global symbols, which include the C library's functions. Return None on Windows."""
    return ctypes.CDLL(None) if IS_POSIX else None
