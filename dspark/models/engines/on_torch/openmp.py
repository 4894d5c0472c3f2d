"""Lets dspark's C kernels run on torch's OpenMP threads when a torch network calls them (`openmp_threads` in step.h).

The packed (CPU) engine does not use this, and has its own threads. On one machine, verifier and worker may both use
every core, because they take turns: only the engine's thread wakes OpenMP's threads, and they sleep after about 50 us.
"""

import ctypes
from functools import cache

import torch

from dspark.native import step_library


def torch_threads() -> step_library.OpenmpThreads:
    """Return the C structure through which a kernel starts torch's threads."""
    return step_library.OpenmpThreads(_find_gomp_parallel(), torch.get_num_threads())


@cache
def _find_gomp_parallel() -> int | None:
    """Return the address of the function that starts torch's threads. GNU's, LLVM's and Intel's OpenMP all have it."""
    try:
        return ctypes.cast(ctypes.CDLL(torch._C.__file__).GOMP_parallel, ctypes.c_void_p).value
    except OSError, AttributeError:
        return None
