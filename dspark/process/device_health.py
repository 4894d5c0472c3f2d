"""Tells a GPU that has failed for good from an error that costs one request.

After an illegal access, an assertion in a kernel or the loss of the card, every later call of the process fails, and
only a new process helps. An exception's type and text do not say which kind it is, so the device is asked.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from dspark.errors import DeviceFailedError, GroupBrokenError, UserError
from dspark.process import packages

logger = logging.getLogger(__name__)

IDLE_S = 5.0
"""How long a device may go without work before it is asked, so that no request has to find out."""
DOUBT_S = 0.1
"""The shortest time between two questions: each waits for the device, and a full worker refuses steps all the time."""


def check_device(device: str) -> None:
    """Raises UserError where torch cannot use `device`."""
    if device == "cpu":
        return
    packages.need_torch(f"--device {device}")
    import torch

    try:
        torch.empty(0, device=device)
    except (RuntimeError, AssertionError) as error:
        reason = str(error).splitlines()[0]
        remedy = "use --device cpu, or a torch build that has it; llama.cpp finds its GPUs without --device"
        raise UserError(f"--device {device}: {reason}: {remedy}") from None


def is_out_of_memory(error: Exception) -> bool:
    """In the words of Python, of torch's allocators, of CUDA and of cuBLAS."""
    return isinstance(error, MemoryError) or any(
        text in str(error) for text in ("out of memory", "can't allocate memory", "CUBLAS_STATUS_ALLOC_FAILED")
    )


def if_memory_allows(copy: Callable[..., object], *arguments: object) -> Any:
    """For a copy that only saves time: its result, True in place of None, or None if memory does not suffice."""
    try:
        result = copy(*arguments)
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error) or isinstance(error, GroupBrokenError):
            raise
        logger.warning("no memory is left to copy a prefix, so it is computed again: give less --prefix-cache-gib")
        return None
    return True if result is None else result


@contextmanager
def memory_explained() -> Iterator[None]:
    """torch's error for memory that does not suffice becomes UserError."""
    try:
        yield
    except RuntimeError as error:
        if not is_out_of_memory(error) or isinstance(error, GroupBrokenError):
            raise
        reason = ". ".join(str(error).partition("\n")[0].split(". ")[:3])  # the rest is about torch's allocator
        raise UserError(
            f"memory does not suffice ({reason}): give fewer --slots or a smaller --max-context, "
            "split the model with --tensor-parallel-size, or end what else uses the device"
        ) from None


def check(device: str) -> None:
    """Raises DeviceFailedError if the smallest computation fails twice: an error that passes is reported only once."""
    if not device.startswith("cuda"):
        return
    import torch

    for _ in range(2):
        try:
            torch.ones(1, device=device).item()
            return
        except RuntimeError as error:
            if is_out_of_memory(error):
                return
            reason = str(error).partition("\n")[0]
    raise DeviceFailedError(
        f"--device {device} has failed for good ({reason}): start this process again, "
        "and if it happens again look for Xid errors in the kernel's log"
    )


@contextmanager
def blamed(device: str) -> Iterator[None]:
    """An exception that ends the block becomes DeviceFailedError if the device is gone."""
    try:
        yield
    except (UserError, DeviceFailedError):
        raise
    except Exception:
        check(device)
        raise


class DeviceWatch:
    """For the thread that computes. It asks the device after a failure and when idle, never between good rounds."""

    def __init__(self, device: str, now_s: Callable[[], float] = time.perf_counter) -> None:
        self._device = device
        self._now_s = now_s
        self._successes = self._failures = 0
        self._asked_s = self._alive_s = now_s()

    def look(self, successes: int = 0, failures: int = 0) -> None:
        """Call it in every turn of the loop, with totals of its work. Raises DeviceFailedError."""
        now = self._now_s()
        if successes != self._successes:
            self._successes = successes
            self._alive_s = now
        is_doubted = failures != self._failures and now - self._asked_s >= DOUBT_S
        if is_doubted or now - self._alive_s >= IDLE_S:
            self._failures = failures
            self._asked_s = now
            self._alive_s = now
            check(self._device)
