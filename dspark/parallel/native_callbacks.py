"""Lets the compiled pass call a collective that is written in Python, which has the TLS sockets and torch."""

import ctypes
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import lru_cache
from typing import Any

from dspark.native import step_library


class NativeCallback:
    """A `gather` or `post` of a `rank_group` (step.h), whose `address` is valid as long as this object lives.

    `collective` gets the parts of all `size` ranks. No exception can cross C, so one is raised within `guard`, which
    must end the group. The pass then stops, and its caller learns the reason from the group.
    """

    def __init__(
        self, collective: Callable[[memoryview], None], size: int, guard: Callable[[], AbstractContextManager[None]]
    ) -> None:
        def call(_context: int, address: int, part_bytes: int) -> int:
            try:
                collective(_view_of(address, size * part_bytes))
            except BaseException as error:  # also Ctrl-C, after which the pass must not go on with stale parts
                with suppress(Exception), guard():
                    raise error if isinstance(error, Exception) else InterruptedError(type(error).__name__) from None
                return 1
            return 0

        self._function = step_library.Gather(call)
        self.address = address_of(self._function)


def address_of(function: Any) -> int:
    """Return the address of a ctypes function."""
    return ctypes.cast(function, ctypes.c_void_p).value or 0


@lru_cache(maxsize=64)
def _view_of(address: int, length: int) -> memoryview:
    """Return a view of memory that it does not own. Every layer of a pass asks for the same few."""
    return memoryview((ctypes.c_char * length).from_address(address)).cast("B")
