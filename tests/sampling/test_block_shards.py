"""Block verification over vocabulary shards gives the verdict of whole rows."""

import numpy as np
import pytest

from dspark.lab.local_group import LocalGroup
from dspark.sampling import target_shards
from dspark.sampling.block_verification import verify_block
from dspark.sampling.dyadic import draw, sparse_row
from dspark.sampling.philox import Keys
from dspark.sampling.processors import SamplingPolicy, target_row


def round_of(seed):
    rng = np.random.default_rng(seed)
    logits = 2 * rng.standard_normal((4, 12), np.float32)
    rows = [sparse_row(row + rng.standard_normal(12, np.float32), None, 1.0, 1 + seed % 12) for row in logits[:3]]
    tickets = np.array([target_row(row, SamplingPolicy(top_k=seed % 7)) for row in logits])
    return tickets, rows, [draw(row, int(rng.integers(1 << 24))) for row in rows], 5, Keys(seed, 0, 1)


@pytest.mark.parametrize("bounds", [(0, 6, 12), (0, 1, 1, 11, 12)])
def test_same_verdicts_on_all_ranks(bounds):
    rounds, shards = [round_of(seed) for seed in range(150)], target_shards.Shards(bounds)
    wanted = [verify_block(tickets.__getitem__, *rest) for tickets, *rest in rounds]
    assert {verdict.accepted for verdict in wanted} == {0, 1, 2, 3}

    def work(group):
        own = slice(*bounds[group.rank :][:2])
        return [target_shards.verify_block(group, shards, p[:, own].__getitem__, *rest) for p, *rest in rounds]

    assert all(found == wanted for found in LocalGroup(len(bounds) - 1).run(work))
