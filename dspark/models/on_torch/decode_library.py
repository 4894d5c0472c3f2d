"""The compiled kernels of decode steps: `dspark/native/products.c` and `attention.c` in one shared object.

Declares its functions, and lends it torch's OpenMP library.
"""

from __future__ import annotations

import ctypes
from functools import cache
from pathlib import Path

from dspark.native.loader import Library, Signatures

# INTERFACE of products.c: a library that was built for other arguments is not called.
INTERFACE = 1

_SIZE, _POINTER, _INT = ctypes.c_size_t, ctypes.c_void_p, ctypes.c_int
_SIGNATURES: Signatures = {
    "dspark_decode_interface": ((), _INT),
    "dspark_packed_size": ((_SIZE, _SIZE), _SIZE),
    "dspark_pack": ((_POINTER, _POINTER, _SIZE, _SIZE), None),
    "dspark_product": ((*(_POINTER,) * 4, *(_SIZE,) * 3, _INT), None),
    "dspark_attention": ((*(_POINTER,) * 7, *(_SIZE,) * 9, _INT), None),
}
DECODE = Library("decode", INTERFACE, _SIGNATURES)


@cache
def library() -> ctypes.CDLL | None:
    """The library with its signatures, or None. Calls release the interpreter lock: the endpoint goes on meanwhile."""
    return DECODE.load() if _share_openmp() else None


def _share_openmp() -> bool:
    """Make the OpenMP library that torch has loaded visible to ours: two teams on the same cores starve each other."""
    try:
        mapped = Path("/proc/self/maps").read_text("utf-8").split()
        ctypes.CDLL(next(path for path in mapped if "libgomp" in path), ctypes.RTLD_GLOBAL)
    except (OSError, StopIteration):
        return False
    return True
