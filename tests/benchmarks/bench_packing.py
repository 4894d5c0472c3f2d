"""Times the packing of a GGUF's matrices beside a plain copy: `python -m tests.benchmarks.bench_packing FILE`.

Every arm reads the mapped file and writes new memory, on the same number of threads, in shuffled order. `--against`
adds the packer of another build's `dspark/native/_step*.so`, and the checksums show whether its bytes are the same.
"""

import argparse
import ctypes
import random
import statistics
import time
import zlib
from pathlib import Path
from unittest.mock import patch

from dspark.models.engines.packed.weights import Panels
from dspark.models.files.gguf_container import GgufContainer
from dspark.native import step_library


def copy_rows(_instructions, matrix, _kind, rows, row_bytes, _grid, threads):
    """Stand in for `dspark_step_pack`."""
    matrix.column_bytes = row_bytes
    share_bytes = matrix.out_features * row_bytes // threads

    @ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_int, ctypes.c_int)
    def copy_share(_context, thread, _thread_count):
        ctypes.memmove(matrix.panels + thread * share_bytes, rows + thread * share_bytes, share_bytes)

    step_library.library().dspark_threadpool_run(copy_share, None, threads)


def time_packing(tensors, packer, *, with_checksum=False):
    """Return the seconds that it takes, and a checksum of the panels."""
    panels = Panels(tensors)
    with patch.object(panels.native, "dspark_step_pack", packer):
        started = time.perf_counter()
        for name in tensors:
            panels.matrix(name, narrow=True)
        seconds = time.perf_counter() - started
    return seconds, zlib.crc32((ctypes.c_char * panels.size).from_address(panels.base)) if with_checksum else None


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--against", help="the compiled library of another build")
    parser.add_argument("--repetitions", type=int, default=3)
    arguments = parser.parse_args()
    container = GgufContainer(arguments.file)
    tensors = {name: container.stored(name) for name, tensor in container.tensors.items() if len(tensor.shape) == 2}
    packers = {"packing": step_library.library().dspark_step_pack, "copying": copy_rows}
    if arguments.against:
        packers["other build"] = ctypes.CDLL(arguments.against).dspark_step_pack
        packers["other build"].argtypes = packers["packing"].argtypes
    # This fills the page cache. In a virtual machine it also pays for the first use of the host's memory.
    print(f"first copy: {time_packing(tensors, copy_rows)[0]:.2f} s")
    results = {name: [] for name in packers}
    for repetition in range(arguments.repetitions):
        for name in random.sample(list(packers), len(packers)):
            results[name].append(time_packing(tensors, packers[name], with_checksum=repetition == 0))
    for name, runs in results.items():
        seconds, checksums = zip(*runs, strict=True)
        spread = f"{min(seconds):.2f} to {max(seconds):.2f}"
        print(f"{name}: {statistics.median(seconds):.2f} s ({spread}), checksum {checksums[0]:08x}")


if __name__ == "__main__":
    main()
