"""Reorders the weights of hyper-connections for the CPU kernels in `native/step/layers/hyper_connections.h`.

A model such as Qwen4 has several residual *streams*. A *mixer* gates them into the input of an attention or MLP, with
the tensors `down`, `up` and `inject` (`config.HyperConnections` has the formulas). `down` and `up` keep their values.

- `down` becomes one matrix for each stream.
- `up` gets the same 32 outputs of all streams together, so that a thread can gate and average them in one sweep.
- `inject` has only one output for each stream, and becomes fp32 vectors. As a matrix, it would be padded to a whole
  *panel*, the kernels' SIMD group of outputs.
"""

from collections.abc import Mapping
from copy import replace

import numpy as np

from dspark.models.engines.tensor_cut import TensorCut
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.stored_tensor import StackedTensors, StoredTensor, as_floats, from_floats
from dspark.native.step_library import BLOCK


def rearranged(stored: Mapping[str, StoredTensor], streams: int) -> dict[str, StoredTensor]:
    """Return all tensors, with the mixers' tensors in the layout of `mixer` in step.h. Matrices are not read yet."""
    tensors = dict(stored)
    for name, tensor in stored.items():
        if name.endswith("mixer.down.weight"):
            tensors[name] = _stack_by_stream(tensor, streams)
        elif name.endswith("mixer.up.weight"):
            tensors[name] = _interleave_streams(tensor, streams)
        elif name.endswith("mixer.inject.weight"):
            tensors[name] = _fold_norm(tensor, stored[name.replace(".inject.", ".norm.")], streams)
    return tensors


def _stack_by_stream(down: StoredTensor, streams: int) -> StoredTensor:
    """Split the input columns by stream, and stack the resulting matrices one below the other."""
    low_rank, width = down.shape
    hidden = width // streams
    parts = [TensorCut(columns=[range(start, start + hidden)]).of_stored(down) for start in range(0, width, hidden)]
    factors = parts[0].factors
    return replace(
        parts[0],
        storage=StackedTensors(streams, low_rank, lambda stream: parts[stream].data),
        shape=(streams * low_rank, hidden),
        factors=None if factors is None else np.tile(factors, streams),
    )


def _interleave_streams(up: StoredTensor, streams: int) -> StoredTensor:
    """Order the outputs as [block of outputs, stream, output within the block]."""
    order = np.arange(up.shape[0]).reshape(streams, -1, BLOCK).transpose(1, 0, 2).reshape(-1)

    def read_rows(_: int) -> np.ndarray:
        """Read the matrix as one piece. A `TensorCut` would ask the disk for each of its hundreds of spans."""
        data = up.data
        with read_once(data):
            return data.take(order, axis=0)

    factors = None if up.factors is None else up.factors[order]
    return replace(up, storage=StackedTensors(1, len(order), read_rows), factors=factors)


def _fold_norm(inject: StoredTensor, norm: StoredTensor, streams: int) -> StoredTensor:
    """Multiply `inject` by the norm's weights. The result is a flat vector, because a panel would be mostly padding."""
    weights = as_floats(inject) * as_floats(norm).reshape(-1)
    return from_floats(weights.reshape(streams, streams, -1).transpose(1, 0, 2).flatten())
