"""The merge of the shards' best logits gives the row of the whole draft vocabulary."""

import numpy as np
import pytest

from dspark.sampling.draft_shards import merge_top_k
from dspark.sampling.dyadic import sparse_row
from dspark.sampling.row import RowError
from dspark.sampling.target_shards import VocabularyShards
from tests.lab.local_group import LocalGroup

NOISE = np.random.default_rng(0).standard_normal(3001, np.float32)
ROWS = {
    "noise": NOISE,
    "many ties": NOISE.round(),
    "all equal": 0 * NOISE,
    "masked shards": np.where(np.arange(3001) < 2990, -np.inf, NOISE),
}


def merged(logits, count, also=-1, bounds=(0, 5, 1500, 3001)):
    def work(group):
        out = np.zeros_like(logits)
        merge_top_k(
            group, VocabularyShards(bounds), logits[bounds[group.rank] : bounds[group.rank + 1]], count, also, out
        )
        return out

    return LocalGroup(len(bounds) - 1).run(work)[0]


@pytest.mark.parametrize("support", [1, 16, 256])
@pytest.mark.parametrize("name", ROWS)
def test_sparse_rows_are_those_of_the_whole(name, support):
    got, wanted = (sparse_row(logits, None, 0.8, support) for logits in (merged(ROWS[name], support), ROWS[name]))
    assert (got.ids.tolist(), got.counts.tolist()) == (wanted.ids.tolist(), wanted.counts.tolist())


def test_only_the_best_and_the_named_logit_travel_unless_the_row_is_dense():
    logits = merged(NOISE, 2, also=int(NOISE.argmin()))
    assert (np.isfinite(logits).sum(), logits[NOISE.argmin()]) == (7, NOISE.min())
    assert np.array_equal(merged(NOISE, 0), NOISE)


@pytest.mark.parametrize("fault", [np.nan, np.inf])
def test_a_fault_on_a_peer_refuses_the_row(fault):
    with pytest.raises(RowError, match="not_finite"):
        sparse_row(merged(np.where(np.arange(3001) == 2000, fault, NOISE), 4), None, 1.0, 4)
