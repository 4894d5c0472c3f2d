"""Lets the forward pass in C call a tensor-parallel collective in Python, where the TLS sockets and torch are."""

import ctypes
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import lru_cache
from typing import Any

from dspark.native import step_library


class NativeCallback:
    """Wraps `collective` as a C function pointer, whose `address` is valid as long as this object lives.

    `collective` gets a buffer with one equal part for each of the `size` ranks. An exception cannot propagate through
    C. So it is re-raised inside the context manager `guard`, which records it and ends the rank group. The function
    then returns 1 instead of 0, which stops the forward pass.
    """

    def __init__(
        self, collective: Callable[[memoryview], None], size: int, guard: Callable[[], AbstractContextManager[None]]
    ) -> None:
        def call(_context: int, address: int, part_bytes: int) -> int:
            try:
                collective(_view_of(address, size * part_bytes))
            except BaseException as error:  # also Ctrl-C, after which the pass must not continue with stale parts
                with suppress(Exception), guard():
                    raise error if isinstance(error, Exception) else InterruptedError(type(error).__name__) from None
                return 1
            return 0

        self._function = step_library.Gather(call)
        self.address = address_of(self._function)


def address_of(function: Any) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0


@lru_cache(maxsize=64)
def _view_of(address: int, length: int) -> memoryview:
    """Return a view of C memory. It is cached, because every layer passes the same few buffers."""
    return memoryview((ctypes.c_char * length).from_address(address)).cast("B")
