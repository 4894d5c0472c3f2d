"""Loads the Windows API through ctypes. On other systems this module is empty.

ctypes passes and returns 32-bit integers by default. So callers wrap each handle and address in `c_void_p`, and a
function that returns one must be listed here.
"""

import ctypes
import sys
from ctypes import c_void_p
from typing import Final

if sys.platform == "win32":
    kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
    advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)

    kernel32.CreateEventW.restype = c_void_p
    kernel32.CreateFileW.restype = c_void_p
    kernel32.CreateJobObjectW.restype = c_void_p
    kernel32.GetModuleHandleW.restype = c_void_p
    kernel32.OpenProcess.restype = c_void_p
    kernel32.VirtualAlloc.restype = c_void_p

    CURRENT_PROCESS: Final = c_void_p(-1)
    """The pseudo handle that `GetCurrentProcess` returns."""
    INVALID_HANDLE_VALUE: Final = c_void_p(-1).value

    def check(result: int | None) -> int:
        """Return the result of a call, or raise OSError with the last error if the result means failure."""
        if not result or result == INVALID_HANDLE_VALUE:
            raise ctypes.WinError(ctypes.get_last_error())
        return result
