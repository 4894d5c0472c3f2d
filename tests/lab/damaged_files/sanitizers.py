"""Both C libraries with AddressSanitizer and UBSan, and memory in which they see every overrun."""

import ctypes
import os
import subprocess
import weakref
from unittest.mock import patch

import numpy as np

from dspark import native
from dspark.models.engines.packed import rows, states, weights
from dspark.native import step_library
from tests.dspark.native.compiler import COMPILER, ROOT, extension

_FLAGS = [
    *("-O0", "-g1", "-w", "-fno-sanitize-recover=all", "-fPIC", "-shared"),
    "-Dalways_inline=unused",  # with inlining, the code of one set of instructions compiles for half a minute
    "-DDSPARK_NO_CLONES",
]
_FILE_STEMS = ("plain", "avx2", "avx_vnni", "avx512", "vnni", "dotprod", "i8mm")
_CODES = dict(zip(step_library.INSTRUCTIONS, _FILE_STEMS, strict=True))


def runtime(name="asan"):
    """GCC's library of a sanitizer, which must be loaded before the interpreter. None where there is none."""
    found = COMPILER and subprocess.check_output([COMPILER, f"-print-file-name=lib{name}.so"], text=True).strip()
    return found if found and found.startswith("/") else None


def build(folder, instructions, checks="address,undefined"):
    """Only these sets of instructions get code."""
    absent = [f"step_{code}" for name, code in _CODES.items() if name not in instructions]
    for name in ("_rows", "_step"):
        module = extension(f"dspark.native.{name}")
        sources = [source for source in module["sources"] if (ROOT / source).stem not in absent]
        flags = [*module["extra-compile-args"], *_FLAGS, f"-fsanitize={checks}"]
        flags += [f"-D{code}=step_plain" for code in absent]
        subprocess.run([COMPILER, *flags, *sources, "-lm", "-o", folder / f"{name}.so"], cwd=ROOT, check=True)


def environment():
    """Of the process that loads them. To ask for much memory at once, or to hold much, is an error too."""
    options = "detect_leaks=0:max_allocation_size_mb=200:hard_rss_limit_mb=2500:quarantine_size_mb=16"
    preloaded = f"{runtime()} libstdc++.so.6"  # without the second, an exception within torch ends the process
    return os.environ | {"LD_PRELOAD": preloaded, "ASAN_OPTIONS": options, "OMP_NUM_THREADS": "2"}


def install(folder):
    """Use the libraries of `build`, in a process with that `environment`. Returns a context in which rows do too.

    The sanitizer guards allocations of the heap, and sees nothing within a mapping. So every tensor, every packed
    matrix and every buffer gets an allocation of its own, of exactly its size.
    """
    step = step_library.STEP.open(folder / "_step.so")
    step_library.library = lambda: step
    for module, allocator in ((weights, "anonymous_memory"), (states, "anonymous_memory"), (rows, "sparse_memory")):
        patch.object(module, allocator, _on_heap).start()  # unlike an assignment, this fails for a name that is gone
    pack = weights.Panels.matrix

    def matrix(panels, name, *arguments, **options):
        tensor = panels._stored[name]
        object.__setattr__(tensor, "storage", np.array(tensor.data))
        memory = _on_heap(step.dspark_step_matrix_bytes(weights.packed_kind(tensor), *tensor.shape))
        vars(panels).setdefault("apart", []).append(memory)
        panels._offsets[name] = weights.address_of(memory) - panels.base
        return pack(panels, name, *arguments, **options)

    weights.Panels.matrix = matrix
    return native.using(native.LibraryChoice(native.ROWS.open(folder / "_rows.so"), "with sanitizers"))


_LIBC = ctypes.CDLL(None)


def _on_heap(size, huge=False):
    address = ctypes.c_void_p()
    assert size > 0, "a mapping cannot be empty"
    assert _LIBC.posix_memalign(ctypes.byref(address), ctypes.c_size_t(64), ctypes.c_size_t(size)) == 0
    ctypes.memset(address, 0, size)
    memory = (ctypes.c_char * size).from_address(address.value)
    memory.madvise = lambda *_: None
    weakref.finalize(memory, _LIBC.free, address)
    return memory
