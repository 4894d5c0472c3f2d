"""Measures the limits of a packed model's pass, through the hooks that the C library has for benchmarks."""

import ctypes

from dspark.models.engines.packed import pass_costs
from dspark.models.engines.packed.target import PackedTarget


def slow_last_thread(model: PackedTarget, work_ns: ctypes.c_int64 | None) -> None:
    """Let the last thread of later passes work at half speed. None ends that.

    All threads add to `work_ns` how long their work would have taken at full speed.
    """
    model._network._pass_args.work_ns = None if work_ns is None else ctypes.pointer(work_ns)


def read_bytes(model: PackedTarget, size: int) -> None:
    """Read `size` bytes of the weights, without computing."""
    model._network.read_bytes(size)


def dense_weight_bytes(model: PackedTarget) -> int:
    """Return the size of the matrices that every pass reads whole, which are all but the routed experts."""
    matrices = pass_costs.dense_matrices(model._network._network)
    return sum(matrix.out_features * matrix.column_bytes for matrix in matrices)


def count_expert_bytes(model: PackedTarget, total: ctypes.c_int64 | None) -> None:
    """Let later passes add to `total` the bytes of the distinct experts that they read. None ends that."""
    model._network._pass_args.expert_bytes = None if total is None else ctypes.pointer(total)


def benchmark_multiplications(model: PackedTarget, rows: int) -> int:
    """Do the int8 multiplications of a pass of `rows` tokens, without reading weights. Return their number."""
    matrices = pass_costs.matrices_per_token(model._network._network)
    count = rows * sum(outputs * matrix.in_features for matrix, outputs in matrices)
    multiply(model, count, in_floats=False)
    return count


def multiply(model: PackedTarget, count: int, *, in_floats: bool) -> None:
    """Do `count` products of floats or of bytes in registers, and read nothing."""
    network = model._network
    network.panels.native.dspark_step_benchmark_multiply(
        network.panels.instruction_set_id, count, in_floats, network.threads
    )
