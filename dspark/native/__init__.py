"""The compiled libraries, and the choice between C and numpy for the sampling kernels.

The sampling library is built from ``rows.c`` and the other C files in this folder, and ``kernels`` calls it. Without
it, numpy gives equal results, but a drafter's n-gram corpus and ``--remember-answers`` are unavailable. The choice is
made once, when this package is imported.
"""

import ctypes
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct

from dspark.native.loader import FOLDER, LibraryError, NativeLibrarySpec

# The ABI version, which must equal INTERFACE in rows.c.
INTERFACE = 13

_POINTER = ctypes.c_void_p
_SIZE = ctypes.c_int64
_DOUBLE = ctypes.c_double
_ARGUMENTS = {
    "dspark_rows_interface": (),
    "dspark_top_rows": (_POINTER, _SIZE, _SIZE, _SIZE, _POINTER, _SIZE, _POINTER, _POINTER),
    "dspark_allocate_rows": (_POINTER, _SIZE, _SIZE, _SIZE, _POINTER, _POINTER, _POINTER),
    "dspark_sparse_row": (_POINTER, _SIZE, _DOUBLE, _SIZE, _POINTER, _SIZE, *(_POINTER,) * 3),
    "dspark_drop_zeros": (_POINTER, _SIZE, _POINTER),
    "dspark_sparse_reply": (*(_POINTER,) * 4, *(_SIZE,) * 3, *(_POINTER,) * 2),
    "dspark_dense_row": (_POINTER, *(_SIZE,) * 3, *(_POINTER,) * 2),
    "dspark_write_dense_row": (*(_POINTER,) * 2, *(_SIZE,) * 2, _POINTER, _SIZE),
    "dspark_draw": (_POINTER, _SIZE, _SIZE),
    "dspark_total": (_POINTER, _SIZE),
    "dspark_philox": (ctypes.c_uint32,) * 6,
    "dspark_repeat_draws": (*(_POINTER,) * 2, _SIZE, _SIZE, *(_POINTER,) * 2),
    "dspark_exponentials": (_POINTER, _SIZE),
    "dspark_sum_of_exponentials": (_POINTER, _SIZE, _DOUBLE, *(_POINTER,) * 3, _SIZE),
    "dspark_target_row": (_POINTER, _SIZE, _DOUBLE, *(_POINTER,) * 3, _SIZE),
    "dspark_block_shares": (_POINTER, _SIZE, *(_POINTER,) * 2, *(_SIZE,) * 2, _POINTER),
    "dspark_block_token": (_POINTER, _SIZE, _POINTER, *(_SIZE,) * 2, *(_POINTER,) * 2),
    "dspark_chain": (*(_POINTER,) * 2, _SIZE, _DOUBLE, _SIZE, *(_POINTER,) * 3),
    "dspark_phrase_candidates": (*(_POINTER,) * 3, _SIZE, _POINTER, _SIZE, _DOUBLE),
    "dspark_phrase_rescore": (*(_POINTER,) * 3, _SIZE, _POINTER, _SIZE, _DOUBLE, _SIZE, _DOUBLE),
    "dspark_recall_path": (_POINTER, _SIZE, _SIZE, _DOUBLE),
    "dspark_recall_mix": (_POINTER, _POINTER, _DOUBLE, _POINTER, _SIZE),
}
# `PyDLL` keeps the GIL during a call. Calls are shorter than Python's thread switch interval, and a call that released
# the GIL could wait a whole interval to get it back.
ROWS = NativeLibrarySpec("rows", INTERFACE, {name: (types, _SIZE) for name, types in _ARGUMENTS.items()}, ctypes.PyDLL)


class LibraryChoice(Struct, frozen=True):
    """The library in use, or None for numpy; ``reason`` says where it is, or why there is none."""

    library: ctypes.CDLL | None
    reason: str

    def __str__(self) -> str:
        return f"{'numpy' if self.library is None else 'native'} ({self.reason})"


def choose(folder: Path = FOLDER, environment: Mapping[str, str] = os.environ) -> LibraryChoice:
    """Choose the C library if `folder` has a usable one and the environment allows it, and otherwise numpy."""
    try:
        path = ROWS.find(folder, environment)
        return LibraryChoice(ROWS.open(path), str(path))
    except LibraryError as error:
        return LibraryChoice(None, str(error))


_choice = choose()


def choice() -> LibraryChoice:
    """Return the current choice between C and numpy."""
    return _choice


@contextmanager
def using(chosen: LibraryChoice) -> Iterator[None]:
    """Override the choice for the whole process during a `with` block. This is for tests and benchmarks."""
    global _choice
    previous_choice = _choice
    _choice = chosen
    try:
        yield
    finally:
        _choice = previous_choice
