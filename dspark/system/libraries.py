"""Finds functions in shared libraries."""

import ctypes
import sys
from pathlib import Path

from dspark_proto.system import win32


def find_exporting_library(library: ctypes.CDLL, name: str) -> ctypes.CDLL:
    """Return the library in which to look up the function `name`, which `library` or a dependency of it exports.

    Linux and macOS search the dependencies themselves. On Windows, this searches the loaded DLLs of the same folder.
    """
    if sys.platform == "win32" and not hasattr(library, name):
        for path in sorted(Path(library._name).parent.glob("*.dll")):
            handle = win32.kernel32.GetModuleHandleW(path.name)
            if handle:
                dependency = ctypes.CDLL(str(path), handle=handle)
                if hasattr(dependency, name):
                    return dependency
    return library
