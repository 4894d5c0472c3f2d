"""Measures the disk space of files that may be sparse."""

import os
import sys
from pathlib import Path

if sys.platform == "win32":
    from ctypes import byref, c_uint32

    from dspark_proto.system import win32

    INVALID_FILE_SIZE = 0xFFFFFFFF


def stored_bytes(path: Path, file_stat: os.stat_result) -> int:
    """Return the size of a regular file without its holes."""
    if sys.platform == "win32":
        high = c_uint32()
        low = c_uint32(win32.kernel32.GetCompressedFileSizeW(str(path), byref(high))).value
        return file_stat.st_size if low == INVALID_FILE_SIZE else high.value << 32 | low
    else:
        return min(file_stat.st_size, 512 * file_stat.st_blocks)  # `st_blocks` counts units of 512 bytes
