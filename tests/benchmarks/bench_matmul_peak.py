"""Measures which share of the processor's peak the matmuls of prefill reach, for each format of weights.

    python -m tests.benchmarks.bench_matmul_peak [FORMAT ...]

The peak is the same number of multiply-adds of bytes in registers, without loads or scales. Both take turns on one
thread, and are timed by its CPU time. The matmul's time includes quantising its input.
"""

import argparse
import time
from statistics import median

import numpy as np

from dspark.models.engines.engine import DEFAULT_PREFILL_CHUNK_TOKENS
from dspark.models.engines.packed.weights import AlignedBuffer, Panels
from dspark.native.step_library import MatmulArgs
from tests.dspark.models.engines.packed.random_weights import Kind, stored

COMMON_FORMATS = ["Q8_0", "Q4_K", "Q6_K", "Q5_K", "Q5_0", "Q4_0", "IQ4_XS", "MXFP4"]
OUTPUTS = 4096
INPUTS = 4096
REPETITIONS = 15


def share_of_peak(kind):
    panels = Panels({"weight": stored(kind, OUTPUTS, INPUTS)[0]})
    weight = panels.matrix("weight", int8_activations=True)
    x = np.random.default_rng(0).standard_normal((DEFAULT_PREFILL_CHUNK_TOKENS, INPUTS), np.float32)
    y = np.empty((len(x), OUTPUTS), np.float32)
    work = MatmulArgs(weight, x.ctypes.data, None, y.ctypes.data, rows=len(x))
    scratch = AlignedBuffer(np.uint8)
    scratch.attach_as_scratch(work, panels.native.dspark_step_matmul(panels.instruction_set_id, work, 1))
    shares = []
    for _ in range(REPETITIONS):
        started_s = time.thread_time()
        panels.native.dspark_step_benchmark_multiply(panels.instruction_set_id, x.size * OUTPUTS, False, 1)
        peak_ended_s = time.thread_time()
        panels.native.dspark_step_matmul(panels.instruction_set_id, work, 1)
        shares.append((peak_ended_s - started_s) / (time.thread_time() - peak_ended_s))
    return median(shares)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("formats", nargs="*", default=COMMON_FORMATS, help="their names in GGUF")
    for name in parser.parse_args().formats:
        print(f"{name:8}{share_of_peak(Kind[name]):.0%}", flush=True)


if __name__ == "__main__":
    main()
