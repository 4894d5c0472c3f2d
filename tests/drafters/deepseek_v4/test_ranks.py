"""Ranks that split experts and vocabulary draft what one rank drafts."""

from dataclasses import replace

import numpy as np
import pytest

from dspark.drafters.blocks.sharded import ShardedNetwork
from dspark.drafters.deepseek_v4 import config
from dspark.drafters.deepseek_v4.network import V4Network
from dspark.errors import UserError
from tests.drafters.deepseek_v4.checkpoints import CODED, as_published, in_floats
from tests.parallel.drafting import drafts
from tests.parallel.threads import leading

SIZES = replace(config.from_json(CODED, 3), vocab_size=288, draft_vocab_size=288, noise_token_id=287, tail=4)


class Whole:
    draft_ids = np.arange(288)


@pytest.mark.system
@pytest.mark.parametrize(("size", "tensors"), [(2, as_published), (3, as_published), (2, in_floats)])
def test_greedy_sparse_and_dense_drafts_are_those_of_one_rank(size, tensors):
    stored = tensors(SIZES)

    def sharded(group):
        return ShardedNetwork(group, V4Network(SIZES, stored, ranks=group), SIZES)

    tokens, rows, hidden = drafts(V4Network(SIZES, stored), Whole)
    with leading(size, lambda group: sharded(group).follow()) as leader:
        found = drafts(sharded(leader), Whole)
    assert found[0] == tokens
    np.testing.assert_allclose(found[1], rows, rtol=0, atol=1e-5)
    np.testing.assert_allclose(found[2], hidden, rtol=0, atol=1e-4)


def test_each_rank_needs_an_expert():
    class Nine:
        rank, size = 0, 9

    with pytest.raises(UserError, match="one of the 8 experts"):
        V4Network(SIZES, {}, ranks=Nine)
