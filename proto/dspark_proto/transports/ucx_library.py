"""Imports the package ``ucxx`` for the RDMA transport, and adds through ctypes what it lacks.

That is memory registration, the *lanes* (transport and device) of an endpoint, and the version of the loaded UCX. A
*card* is an RDMA device, *staging* is the registered memory for frames, and *memlock* is the limit `ulimit -l`.
Importing this module raises :class:`TransportError` if ``ucxx`` cannot be used.
"""

import ctypes
import logging
import math
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

from . import memlock
from .base import TransportError

logger = logging.getLogger(__name__)

MIN_UCX_VERSION: Final = (1, 20)
"""The oldest release of UCX that ``ucxx`` runs on."""


def loaded_file() -> str | None:
    """Return the path of the UCX library that this process has loaded, which is the wheel's or the system's."""
    maps = Path("/proc/self/maps")
    if not maps.exists():
        return None
    library_match = re.search(r"/.*/libucp[^/\n]*\.so[.\d]*$", maps.read_text(), re.MULTILINE)
    return library_match[0] if library_match else None


def _loaded_version(file: str) -> tuple[int, ...]:
    numbers = [ctypes.c_uint() for _ in range(3)]
    ctypes.CDLL(file).ucp_get_version(*map(ctypes.byref, numbers))
    return tuple(number.value for number in numbers)


def _explain_import_error(error: Exception) -> str:
    if (file := loaded_file()) and (version := _loaded_version(file)) < MIN_UCX_VERSION:
        return (
            f"ucx: {file} is UCX {'.'.join(map(str, version))}, "
            f"and ucxx needs {MIN_UCX_VERSION[0]}.{MIN_UCX_VERSION[1]} or newer: "
            "put such a one first in LD_LIBRARY_PATH"
        )
    return f"ucxx is not usable ({error}): pip install 'ucxx-cu13>=0.53,<1'"


@contextmanager
def _removing_new_ucx_variables() -> Iterator[None]:
    """Remove the UCX variables that are added to the environment meanwhile.

    ``ucxx`` sets them for GPU memory: a rendezvous from 8 KiB on, over a single device. They would look like the user's
    settings, here and for every other use of UCX in this process and its children.
    """
    original_names = set(os.environ)
    try:
        yield
    finally:
        for name in set(os.environ) - original_names:
            if name.startswith("UCX_"):
                del os.environ[name]


try:
    with _removing_new_ucx_variables():
        from ucxx._lib import libucxx as ucx  # type: ignore[import-not-found, unused-ignore]
        from ucxx._lib.arr import Array  # type: ignore[import-not-found, unused-ignore]
except (ImportError, OSError) as missing:
    raise TransportError(_explain_import_error(missing)) from None

__all__ = ("Array", "Registration", "check_memlock", "count_cards", "description", "has_verbs", "lanes_of", "ucx")


_libc: Final = ctypes.CDLL(None, use_errno=True)
_ucp: Final = ctypes.CDLL(loaded_file())
_ucp.ucp_mem_map.restype = _ucp.ucp_ep_query.restype = ctypes.c_int8


@cache
def has_verbs() -> bool:
    """Return whether UCX has its module for InfiniBand and RoCE. This loads it, so that UCX knows its settings."""
    return bool(re.search(r"component \d+ +: +ib\b", ucx.UCXContext({"TLS": "self"}, (ucx.Feature.TAG,)).info))


def description() -> str:
    """Describe the loaded UCX: its release, its file, and whether it supports InfiniBand and RoCE."""
    try:
        verbs = "has InfiniBand and RoCE" if has_verbs() else "has no InfiniBand and no RoCE"
    except ucx.UCXError, OSError:
        verbs = "does not start"
    return f"UCX {'.'.join(map(str, ucx.get_ucx_version()))} ({loaded_file()}) {verbs}"


def count_cards(context: Any) -> int:
    """Count the RDMA devices of a context. Only their names end with a port, as in ``rc_mlx5/mlx5_0:1``."""
    return len(set(re.findall(r"resource .* (?!tcp/)\w+/(\S+):\d+$", context.info, re.MULTILINE)))


class _Lane(ctypes.Structure):
    _fields_ = (("transport", ctypes.c_char_p), ("device", ctypes.c_char_p))


class _EndpointAttributes(ctypes.Structure):
    """The beginning of ``ucp_ep_attr_t``; UCX writes only the fields that the mask names."""

    _fields_ = (
        ("field_mask", ctypes.c_uint64),
        ("name_and_sockets", ctypes.c_char * (32 + 2 * 128)),
        ("lanes", ctypes.POINTER(_Lane)),
        ("count", ctypes.c_uint),
        ("lane_bytes", ctypes.c_size_t),
    )


_LANES_FIELD_BIT: Final = 0b1000
"""The bit of ``field_mask`` that asks for an endpoint's transports."""
_LANES_MAX: Final = 64


def lanes_of(endpoint: Any) -> list[tuple[str, str]]:
    """Return the (transport, device) pairs that UCX has chosen for a live endpoint."""
    lanes = (_Lane * _LANES_MAX)()
    attributes = _EndpointAttributes(_LANES_FIELD_BIT, b"", lanes, _LANES_MAX, ctypes.sizeof(_Lane))
    if _ucp.ucp_ep_query(ctypes.c_void_p(endpoint.handle), ctypes.byref(attributes)):
        return []
    return [(lane.transport.decode(), lane.device.decode()) for lane in lanes[: attributes.count]]


def check_memlock(cards: int, more_bytes: int) -> None:
    """Raise :class:`TransportError` unless ``memlock`` lets each RDMA card pin another ``more_bytes``.

    UCX must never reach the limit itself, because it retries for ever if it cannot pin its own buffers.
    """
    limit = memlock.limit_bytes()
    if cards and limit is not None and (need := memlock.pinned_bytes() + cards * more_bytes) > limit:
        devices = f" on {cards} devices (UCX_NET_DEVICES can name fewer)" if cards > 1 else ""
        raise TransportError(
            f"ucx: this process needs {math.ceil(need / 2**20)} MiB of locked memory for RDMA{devices}, "
            f"and memlock is {limit >> 10} KiB: {memlock.REMEDY}"
        )


class _MapParameters(ctypes.Structure):
    """The beginning of ``ucp_mem_map_params_t``; UCX reads only the fields that the mask names."""

    _fields_ = (("field_mask", ctypes.c_uint64), ("address", ctypes.c_void_p), ("length", ctypes.c_size_t))


_ADDRESS_AND_LENGTH: Final = 0b11  # the bits of `field_mask` for these two fields
_SPARE_BYTES: Final = 16 * 2**20
"""The part of ``memlock`` that staging leaves for each card, for the buffers that UCX pins on first use."""


class Registration:
    """Keeps a range of memory locked in RAM and registered with the cards of a ``UCXContext``, until ``close``.

    ``ucxx`` has no call for that. ``ucp_mem_map`` puts the range into UCX's registration cache, where transfers of any
    part of it find it. That needs a context with the feature RMA, or the range lacks the rights that transfers ask for.

    No handle is kept. UCX aborts a transfer by revoking the registration, and would wait for ever for such a handle.
    ``mlock`` comes first, because it hits the same limit as a card does, and reports that clearly. Without
    ``needs_lock``, as over TCP, too low a limit is only a warning.
    """

    def __init__(self, context: Any, needs_lock: bool, cards: int) -> None:
        self._context = context
        self._needs_lock = needs_lock
        self._cards = cards
        self._range = _MapParameters(_ADDRESS_AND_LENGTH, None, 0)

    def extend(self, memory: memoryview) -> None:
        """Grow the range to ``memory``, which must begin at the same address. Raises :class:`TransportError`."""
        start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        old_bytes = self._range.length
        added_bytes = len(memory) - old_bytes
        added_range = ctypes.c_void_p(start + old_bytes), ctypes.c_size_t(added_bytes)
        check_memlock(self._cards, added_bytes + _SPARE_BYTES)
        if _libc.mlock(*added_range):
            refusal = _explain_pin_failure(len(memory), os.strerror(ctypes.get_errno()))
            if self._needs_lock:
                raise TransportError(refusal)
            logger.warning("%s; TCP goes on without, and RDMA would not", refusal)
            ctypes.memset(start + old_bytes, 0, added_bytes)  # take the page faults now, and not during a round
        new_range = _MapParameters(_ADDRESS_AND_LENGTH, start, len(memory))
        if status := self._register(new_range):
            _libc.munlock(*added_range)
            self.renew()  # the cache has dropped the shorter range for the failed one
            raise TransportError(_explain_pin_failure(len(memory), f"UCX's status {status}"))
        self._range = new_range

    def renew(self) -> None:
        """Register the range again if UCX has revoked it. Otherwise this is only a look into the cache."""
        if self._range.length and (status := self._register(self._range)):
            refusal = _explain_pin_failure(self._range.length, f"UCX's status {status}")
            logger.warning("%s; until then, rounds register what they use", refusal)

    def close(self) -> None:
        """Unlock the memory, which must still exist. The cards release it when the context ends."""
        _libc.munlock(ctypes.c_void_p(self._range.address), ctypes.c_size_t(self._range.length))
        self._context = None
        self._range.length = 0

    def _register(self, memory_range: _MapParameters) -> int:
        context = ctypes.c_void_p(self._context.handle)
        handle = ctypes.c_void_p()
        status: int = _ucp.ucp_mem_map(context, ctypes.byref(memory_range), ctypes.byref(handle))
        if not status:
            _ucp.ucp_mem_unmap(context, handle)
        return status


def _explain_pin_failure(size: int, why: str) -> str:
    what = f"ucx: {size >> 20} MiB of staging for one direction cannot be pinned ({why})"
    limit = memlock.limit_bytes()
    if limit is None:
        return f"{what}, though memlock has no limit: check the free memory, and UCX's lines above"
    return f"{what}: memlock is {limit >> 10} KiB for all links together: {memlock.REMEDY}"
