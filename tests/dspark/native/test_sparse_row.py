"""The one call that makes a sparse row, against the numpy code that defines it."""

import numpy as np
import pytest

from dspark import native
from dspark.native import kernels
from dspark.sampling.dyadic import sparse_row
from dspark.sampling.row import RowError

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(native.choice().library is None, reason="the kernels are not built"),
]


@pytest.mark.parametrize("support", [1, 7, 32, 256])
@pytest.mark.parametrize("temperature", [1e-300, 0.01, 0.7, 1.0, 50.0])
def test_counts_are_those_of_numpy(support, temperature):
    smooth = np.random.default_rng(support).normal(0, 3, 12289).astype(np.float32)
    for logits in (smooth, smooth.round(), np.where(smooth > 9, smooth, np.float32(-np.inf))):
        places, counts = kernels.sparse_row(logits, temperature, support)
        with native.using(native.LibraryChoice(None, "numpy")):
            wanted = sparse_row(logits, None, temperature, support)
        assert (places.tolist(), counts.tolist()) == (wanted.ids.tolist(), wanted.counts.tolist())
        ids = np.arange(3 * logits.size, dtype=np.int32)[::3]
        assert kernels.sparse_row(logits, temperature, support, ids)[0].tolist() == (3 * places).tolist()
        assert kernels.sparse_row(logits, temperature, support, ids[1:]) is None


@pytest.mark.parametrize(("value", "fault"), [(np.nan, "not_finite"), (np.inf, "not_finite"), (-np.inf, "zero_mass")])
def test_logits_without_a_row_are_still_named(value, fault):
    logits = np.full(4096, -np.inf, np.float32)
    logits[77] = value
    with pytest.raises(RowError, match=fault):
        sparse_row(logits, None, 1.0, 32)
