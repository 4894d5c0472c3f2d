"""Compiles Triton kernels for a kind of GPU that this machine lacks. It changes the whole process's Triton driver."""

from contextlib import contextmanager
from unittest import mock

import triton
from triton.backends.compiler import GPUTarget
from triton.runtime.jit import JITFunction


class NoDevice:
    """A Triton driver that only names an architecture. Each is its own device, since Triton caches by device."""

    def __init__(self, architecture):
        self.architecture = architecture

    def get_current_device(self):
        return self.architecture

    def get_current_stream(self, device=None):
        return 0

    def get_current_target(self):
        return GPUTarget("cuda", self.architecture, 32)


@contextmanager
def compiling_only(architecture):
    """Let each launch in the block only compile its kernel. Provide the compiled kernels by their hashes."""
    triton.runtime.driver.set_active(NoDevice(architecture))
    run = JITFunction.run
    compiled = {}

    def compile_only(function, *arguments, grid, warmup, **options):
        kernel = run(function, *arguments, grid=grid, warmup=True, **options)
        assert kernel.asm["cubin"]
        compiled[kernel.hash] = kernel

    with mock.patch.object(JITFunction, "run", compile_only):
        yield compiled
