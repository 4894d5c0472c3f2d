"""The stand-in for CUDA with faults. As a program it runs a dspark command, and its children likewise:
SIGUSR1 makes the device's next call run out of memory, and after SIGUSR2 every call fails, as after an illegal access.
"""

import os
import signal
import subprocess

import torch

from dspark.process.hardware import device_health
from tests.lab import fake_cuda

ILLEGAL = "CUDA error: an illegal memory access was encountered"


class FailingCuda(fake_cuda.FakeCuda):
    """errors: what the next calls raise. is_dead: all others raise too."""

    def __init__(self, **machine):
        super().__init__(**machine)
        self.errors, self.is_dead = [], False
        self.hooks.append(self._fail)

    def _fail(self, call):
        if call.effect in ("view", "allocation"):
            return
        if self.errors:
            raise self.errors.pop()
        if self.is_dead:
            raise RuntimeError(f"{ILLEGAL}\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1")


def out_of_memory():
    return torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")


if __name__ == "__main__":
    gpu, spawn = FailingCuda(devices=8), subprocess.Popen.__init__

    def spawn_failing(self, words, *args, **kwargs):
        spawn(self, [__spec__.name if word == fake_cuda.__name__ else word for word in words], *args, **kwargs)

    subprocess.Popen.__init__, fake_cuda.FakeCuda = spawn_failing, lambda **machine: gpu
    device_health.IDLE_S, device_health.MIN_PROBE_INTERVAL_S = float(os.environ["IDLE_S"]), 0
    signal.signal(signal.SIGUSR1, lambda *_: gpu.errors.append(out_of_memory()))
    signal.signal(signal.SIGUSR2, lambda *_: setattr(gpu, "is_dead", True))
    fake_cuda.main()
