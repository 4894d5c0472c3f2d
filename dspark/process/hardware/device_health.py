"""Distinguishes a GPU that has failed permanently from an error that affects only one request.

After an illegal memory access, an assertion in a kernel or the loss of the GPU, every later CUDA call fails, and only a
new process helps. An exception's type and text do not say which case it is, so a tiny computation probes the device.

The probe runs after each error, and every 5 s while the process is idle. Two failures end the process.
"""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from dspark.errors import DeviceFailedError, GroupBrokenError, UserError
from dspark.process.hardware import nvidia
from dspark.process.installation import packages

logger = logging.getLogger(__name__)

IDLE_S = 5.0
"""How long a device may be idle before it is probed, so that no request has to discover a failure."""
MIN_PROBE_INTERVAL_S = 0.1
"""The minimum time between two probes. Each synchronizes the device, and an overloaded drafter fails very often."""


def check_device(device: str) -> None:
    """Raise UserError if torch cannot use `device`."""
    if device == "cpu":
        return
    packages.need_torch(f"--device {device}", device)
    import torch

    try:
        torch.empty(0, device=device)
    except (RuntimeError, AssertionError) as error:
        reason = str(error).splitlines()[0]
        raise UserError(f"--device {device}: {reason}: {_advise_on_device(error)}") from None


def _advise_on_device(error: Exception) -> str:
    """Return the remedy for a device that torch cannot use: another GPU, another build of torch, or a driver."""
    import torch

    if is_out_of_memory(error):
        return "end what else uses this GPU"
    if torch.cuda.is_available():
        return f"torch sees only {', '.join(f'cuda:{index}' for index in range(torch.cuda.device_count()))}"
    if torch.version.cuda:
        major_version = torch.version.cuda.partition(".")[0]
        remedy = f"see whether `nvidia-smi` lists a GPU and CUDA {major_version} or later, and check {nvidia.VISIBLE}"
    elif torch.version.hip:
        remedy = "see whether `rocminfo` lists a GPU"
    else:
        remedy = f"this torch is built for CPUs, so run `{packages.install_remedy('torch')}` for an NVIDIA GPU"
    return f"{remedy}; or leave out --device, which llama.cpp does not need to use a GPU"


def is_out_of_memory(error: Exception) -> bool:
    """Return whether `error` is an out-of-memory error of Python, torch's allocators, CUDA or cuBLAS."""
    return isinstance(error, MemoryError) or any(
        text in str(error) for text in ("out of memory", "can't allocate memory", "CUBLAS_STATUS_ALLOC_FAILED")
    )


def try_kv_transfer(transfer: Callable[..., object], *arguments: object) -> Any:
    """Call `transfer`, which copies KV cache to or from the prefix cache. Such a copy only saves time, so it may fail.

    Return its result, or True if it has no result. Return None if it runs out of memory.
    """
    try:
        result = transfer(*arguments)
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error) or isinstance(error, GroupBrokenError):
            raise
        logger.warning("out of memory in a KV transfer, so a prefix is computed again: lower --prefix-cache-gib")
        return None
    return True if result is None else result


@contextmanager
def explain_out_of_memory() -> Iterator[None]:
    """Turn an out-of-memory error in the block into a UserError that names the remedies."""
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error) or isinstance(error, GroupBrokenError):
            raise
        sentences = str(error).partition("\n")[0].split(". ")
        reason = ". ".join(sentences[:3])  # the rest is about torch's allocator
        raise UserError(
            f"memory does not suffice ({reason or type(error).__name__}): "
            "give fewer --slots or a smaller --max-context, "
            "take a smaller model, split it with --tensor-parallel-size, or end what else uses the device"
        ) from None


def check(device: str) -> None:
    """Probe `device`, and raise DeviceFailedError if that fails twice. CUDA reports a transient error only once."""
    if not device.startswith("cuda"):
        return
    import torch

    for _attempt in range(2):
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
def probe_on_error(device: str) -> Iterator[None]:
    """Probe `device` if the block raises an exception, and raise DeviceFailedError instead if the device has failed."""
    try:
        yield
    except UserError, DeviceFailedError:
        raise
    except Exception:
        check(device)
        raise


class DeviceWatch:
    """Probes the device from the compute thread, after a failure and when idle, but never between successful rounds."""

    def __init__(self, device: str, now_s: Callable[[], float] = time.perf_counter) -> None:
        self._device = device
        self._now_s = now_s
        self._successes = self._failures = 0
        self._probed_at_s = self._alive_at_s = now_s()

    def poll(self, successes: int = 0, failures: int = 0) -> None:
        """Probe the device if that is due. Call it in every step, with running totals. Raises DeviceFailedError."""
        now = self._now_s()
        if successes != self._successes:
            self._successes = successes
            self._alive_at_s = now
        is_suspect = failures != self._failures and now - self._probed_at_s >= MIN_PROBE_INTERVAL_S
        if is_suspect or now - self._alive_at_s >= IDLE_S:
            self._failures = failures
            self._probed_at_s = now
            self._alive_at_s = now
            check(self._device)
