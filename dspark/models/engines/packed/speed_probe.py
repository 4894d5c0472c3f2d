"""Measures the matmul speed of dspark's CPU kernels on this machine. It needs no model, so no download either."""

import math
import time

import gguf
import numpy as np

from dspark.models.engines.packed.weights import Panels
from dspark.models.files.stored_tensor import StoredTensor
from dspark.system import anonymous_memory

_INPUTS = 2048
_OUTPUTS_PER_THREAD = 1024
"""The size at which a matmul takes about a millisecond, so that some finish undisturbed on a busy machine."""
_ROWS = 48
"""The usual number of tokens in a prompt's micro-batch."""
_DURATION_S = 0.3


def make_probe_weights(outputs: int, inputs: int) -> StoredTensor:
    """Return a Q4_0 matrix of equal rows, whose memory goes back to the system when it is dropped.

    On the heap it would stay resident once for each thread that has measured, since glibc's `malloc_trim` leaves the
    top of a thread's arena alone.
    """
    kind = gguf.GGMLQuantizationType.Q4_0
    row = gguf.quantize(np.sin(np.arange(inputs, dtype=np.float32)), kind).view(np.uint8)
    size_bytes = outputs * row.size
    rows = np.frombuffer(anonymous_memory(size_bytes), np.uint8, size_bytes).reshape(outputs, row.size)
    rows[:] = row
    return StoredTensor(int(kind), rows, (outputs, inputs))


def measure_products_per_s(threads: int) -> float:
    """Return the multiply-adds per second of the fastest of several matmuls, so that a burst of load does not count."""
    outputs = _OUTPUTS_PER_THREAD * threads
    panels = Panels({"probe": make_probe_weights(outputs, _INPUTS)})
    matrix = panels.matrix("probe", int8_activations=True)
    activations = np.ones((_ROWS, _INPUTS), np.float32)
    fastest_s = math.inf
    end_s = time.perf_counter() + _DURATION_S
    while (started_s := time.perf_counter()) < end_s or math.isinf(fastest_s):
        panels.product(matrix, activations, threads)
        fastest_s = min(fastest_s, time.perf_counter() - started_s)
    return _ROWS * outputs * _INPUTS / fastest_s
