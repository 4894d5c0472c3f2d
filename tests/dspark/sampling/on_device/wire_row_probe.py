"""A kernel that shows the FP64 numbers from which `wire_rows` rounds its counts."""

import torch
import triton
import triton.language as tl

from dspark.sampling.on_device.kernels.wire_rows import _exponentiate, _sum_as_numpy


@triton.jit
def _sum_exponentials(values, counts, sums):
    weights = _exponentiate(tl.load(values + tl.arange(0, 256)))
    tl.store(sums + tl.program_id(0), _sum_as_numpy(weights, tl.load(counts + tl.program_id(0)).to(tl.int32)))


@torch.overrides.wrap_torch_function(lambda values, counts: (values,))
def sum_exponentials(values, counts):
    """Return the sum of the exponentials of the first of 256 values, for each of the counts."""
    sums = values.new_empty(len(counts))
    _sum_exponentials[(len(counts),)](values, counts, sums, enable_fp_fusion=False)
    return sums
