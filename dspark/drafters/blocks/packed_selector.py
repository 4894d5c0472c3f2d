"""DFlash 2's candidate selector, on dspark's packed (CPU) engine.

DFlash computes the *base logits* of all draft positions at once, so they cannot depend on the previous draft. The
selector adds that dependence. It keeps the best k base logits of a position, and adds to each candidate c the sum of
P[previous] * (W h) * S[c], where h is the position's hidden state, and P and S are two codebooks. All other logits
become -inf.

The result is a row of logits like any other drafter's, so sampling from it keeps the output exact. The candidates do
not depend on any sampled token, and every previous token takes the same work. Ties and sums have a fixed order, so that
a seed gives the same drafts on every processor.
"""

from collections.abc import Mapping
from copy import replace

import numpy as np

from dspark.models.engines.packed.network import PackedNetwork
from dspark.models.engines.packed.weights import AlignedBuffer
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.native import step_library

CODEBOOKS = ("candidate_selector.predecessor_codebook", "candidate_selector.successor_codebook")
"""The tensors that are not packed, because a draft reads only a few of their rows."""
_PROJECTION = "candidate_selector.hidden_projection.weight"


class PackedSelector:
    """DFlash 2's selector. `network` holds its projection W, and `stored` its codebooks. It is not thread-safe."""

    def __init__(self, network: PackedNetwork, stored: Mapping[str, StoredTensor], candidate_count: int) -> None:
        self._panels = network.panels
        self._threads = network.threads
        self._candidate_count = candidate_count
        self._predecessors, self._successors = (_copy_into_memory(stored[name]) for name in CODEBOOKS)
        weight = self._panels.matrix(_PROJECTION)
        hidden = AlignedBuffer(np.float32)
        projected = AlignedBuffer(np.float32)
        self._hidden = hidden.take(weight.in_features)
        self._projected = projected.take(step_library.padded(weight.out_features))[: weight.out_features]
        self._scratch = AlignedBuffer(np.uint8)
        self._matmul_args = step_library.MatmulArgs(weight, hidden.address, None, projected.address, rows=1)
        """The arguments of the matmul W h, from `_hidden` to `_projected`."""

    def logits(self, base: np.ndarray, hidden: np.ndarray, previous: int) -> np.ndarray:
        """Return a position's logits after the token `previous`, from its base logits and its hidden state."""
        if not 0 <= previous < self._predecessors.shape[0]:
            raise ValueError("a token id is outside the vocabulary")
        candidates = top_token_ids(base, self._candidate_count)
        query = _read_rows(self._predecessors, np.array([previous])) * self._project(hidden)
        products = _read_rows(self._successors, candidates) * query
        # A cumulative sum adds from left to right, whereas the order of `sum` and of BLAS depends on the processor.
        biases = products.cumsum(axis=1, dtype=np.float64)[:, -1]
        logits = np.full(len(base), -np.inf, np.float32)
        logits[candidates] = base[candidates] + biases
        return logits

    def _project(self, hidden: np.ndarray) -> np.ndarray:
        self._hidden[:] = hidden
        while scratch_bytes := self._panels.native.dspark_step_matmul(
            self._panels.instruction_set_id, self._matmul_args, self._threads
        ):
            self._scratch.attach_as_scratch(self._matmul_args, scratch_bytes)
        return self._projected


def top_token_ids(logits: np.ndarray, count: int) -> np.ndarray:
    """Return the ids of the `count` largest logits. Of equal logits, the lowest ids win.

    A NaN counts as the largest, so that the sampler sees it and refuses the row.
    """
    threshold = np.partition(logits, -count)[-count]
    if np.isnan(threshold):
        return np.flatnonzero(np.isnan(logits))[:count]
    contenders = np.flatnonzero(~(logits < threshold))
    is_tied = logits[contenders] == threshold
    return np.concatenate([contenders[~is_tied], contenders[is_tied]])[:count]


def _copy_into_memory(tensor: StoredTensor) -> StoredTensor:
    """Copy a tensor out of its mapped file, so that no draft waits for the disk."""
    data = tensor.data
    with read_once(data):
        return replace(tensor, storage=data.copy())


def _read_rows(matrix: StoredTensor, ids: np.ndarray) -> np.ndarray:
    factors = None if matrix.factors is None else matrix.factors[ids]
    return as_floats(replace(matrix, storage=matrix.data[ids], shape=(len(ids), matrix.shape[1]), factors=factors))
