"""The package ``ucxx``, and what it lacks: UCX's own defaults, registered memory, and which UCX has been loaded.

Importing this module raises :class:`TransportError` where ``ucxx`` cannot be used.
"""

from __future__ import annotations

import ctypes
import logging
import os
import re
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from . import memlock
from .base import TransportError

logger = logging.getLogger(__name__)

OLDEST: Final = (1, 19)
"""Of the releases of UCX that ``ucxx`` runs on."""


def loaded_file() -> str | None:
    """The UCX of this process: the wheel's or the system's."""
    maps = Path("/proc/self/maps")
    found = re.search(r"/.*/libucp[^/\n]*\.so[.\d]*$", maps.read_text(), re.MULTILINE) if maps.exists() else None
    return found[0] if found else None


def _loaded_version(file: str) -> tuple[int, ...]:
    numbers = [ctypes.c_uint() for _ in range(3)]
    ctypes.CDLL(file).ucp_get_version(*map(ctypes.byref, numbers))
    return tuple(number.value for number in numbers)


def _why_not(error: Exception) -> str:
    if (file := loaded_file()) and (version := _loaded_version(file)) < OLDEST:
        return (
            f"ucx: {file} is UCX {'.'.join(map(str, version))}, and ucxx needs {OLDEST[0]}.{OLDEST[1]} or newer: "
            "put such a one first in LD_LIBRARY_PATH"
        )
    return f"ucxx is not usable ({error}): pip install 'dspark[ucx]'"


@contextmanager
def _environment_kept() -> Iterator[None]:
    """``ucxx`` writes its choices for GPU memory into the environment: a rendezvous from 8 KiB on, and over one device
    alone. They would pass for the user's, with us and with every other UCX of this process and its children.
    """
    before = set(os.environ)
    try:
        yield
    finally:
        for name in set(os.environ) - before:
            if name.startswith("UCX_"):
                del os.environ[name]


try:
    with _environment_kept():
        from ucxx._lib import libucxx as ucx  # type: ignore[import-not-found, unused-ignore]
        from ucxx._lib.arr import Array  # type: ignore[import-not-found, unused-ignore]
except (ImportError, OSError) as missing:
    raise TransportError(_why_not(missing)) from None

__all__ = ("Array", "Registration", "description", "ucx")


def description() -> str:
    """The release and the file of the UCX in use, and whether it has the module for InfiniBand and RoCE."""
    has_verbs = re.search(r"component \d+ +: +ib\b", ucx.UCXContext({"TLS": "self"}, (ucx.Feature.TAG,)).info)
    verbs = "has InfiniBand and RoCE" if has_verbs else "has no InfiniBand and no RoCE"
    return f"UCX {'.'.join(map(str, ucx.get_ucx_version()))} ({loaded_file()}) {verbs}"


class _MapParameters(ctypes.Structure):
    """The beginning of ``ucp_mem_map_params_t``; UCX reads only the fields that the mask names."""

    _fields_ = (("field_mask", ctypes.c_uint64), ("address", ctypes.c_void_p), ("length", ctypes.c_size_t))


_ADDRESS_AND_LENGTH: Final = 0b11
_libc: Final = ctypes.CDLL(None, use_errno=True)
_ucp: Final = ctypes.CDLL(loaded_file())
_ucp.ucp_mem_map.restype = ctypes.c_int8


class Registration:
    """Keeps a range of memory in RAM and known to the cards of a ``UCXContext``, until ``close``.

    ``ucxx`` has no call for that. ``ucp_mem_map`` puts the range into UCX's cache of registrations, where transfers of
    any part of it find it. ``mlock`` comes first, for it meets the same limit as a card does, and says so.
    Without ``needs_lock``, as over TCP, too low a limit is a warning.
    """

    def __init__(self, context: Any, needs_lock: bool) -> None:
        self._context, self._needs_lock = context, needs_lock
        self._held: list[tuple[_MapParameters, ctypes.c_void_p, memoryview]] = []
        self.close = weakref.finalize(self, _release, context, self._held)

    def extend(self, memory: memoryview) -> None:
        """``memory`` begins where it did at the call before. Raises :class:`TransportError`."""
        start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        wanted, handle = _MapParameters(_ADDRESS_AND_LENGTH, start, len(memory)), ctypes.c_void_p()
        old_bytes = self._held[0][0].length if self._held else 0
        more = ctypes.c_void_p(start + old_bytes), ctypes.c_size_t(len(memory) - old_bytes)
        if _libc.mlock(*more):
            refusal = _refusal(len(memory), os.strerror(ctypes.get_errno()))
            if self._needs_lock:
                raise TransportError(refusal)
            logger.warning("%s; TCP goes on without, and RDMA would not", refusal)
            ctypes.memset(more[0], 0, more[1].value)  # or a round would pay for each page's first use
        context = ctypes.c_void_p(self._context.handle)
        if status := _ucp.ucp_mem_map(context, ctypes.byref(wanted), ctypes.byref(handle)):
            _libc.munlock(*more)
            raise TransportError(_refusal(len(memory), f"UCX's status {status}"))
        for _, old, _ in self._held:  # a transfer under way keeps its part registered
            _ucp.ucp_mem_unmap(context, old)
        self._held[:] = [(wanted, handle, memory)]


def _release(context: Any, held: list[tuple[_MapParameters, ctypes.c_void_p, memoryview]]) -> None:
    for mapped, handle, _ in held:
        _ucp.ucp_mem_unmap(ctypes.c_void_p(context.handle), handle)
        _libc.munlock(ctypes.c_void_p(mapped.address), ctypes.c_size_t(mapped.length))
    held.clear()


def _refusal(size: int, why: str) -> str:
    what, limit = f"ucx: {size >> 20} MiB of staging for one direction cannot be pinned ({why})", memlock.limit_bytes()
    if limit is None:
        return f"{what}, though memlock has no limit: check the free memory, and UCX's lines above"
    return f"{what}: memlock is {limit >> 10} KiB for all links together: {memlock.REMEDY}"
