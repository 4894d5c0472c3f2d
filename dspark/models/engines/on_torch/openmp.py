"""Lends torch's threads to compiled code that runs between torch's operators: see `openmp_threads` in step.h.

On one machine, verifier and worker both use every core, because they alternate. Idle OpenMP threads sleep after about
50 us, and only the engine's thread starts them. The packed pass has threads of its own.
"""

import ctypes
from functools import cache

import torch

from dspark.native import step_library


def torch_threads() -> step_library.OpenmpThreads:
    return step_library.OpenmpThreads(_openmp(), torch.get_num_threads())


@cache
def _openmp() -> int | None:
    """The address of the function that starts torch's threads; GNU's, LLVM's and Intel's OpenMP all have it."""
    try:
        return ctypes.cast(ctypes.CDLL(torch._C.__file__).GOMP_parallel, ctypes.c_void_p).value
    except OSError, AttributeError:
        return None
