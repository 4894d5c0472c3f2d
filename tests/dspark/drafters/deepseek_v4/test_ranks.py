"""Ranks that split experts and vocabulary draft what one rank drafts."""

from copy import replace

import numpy as np
import pytest

from dspark.drafters.blocks.sharded import ShardedNetwork
from dspark.drafters.deepseek_v4 import config
from dspark.drafters.deepseek_v4.network import V4Network
from dspark.errors import UserError
from tests.dspark.drafters.deepseek_v4.checkpoints import CODED, CODED_V41, as_published, in_floats
from tests.dspark.parallel.drafting import drafts
from tests.dspark.parallel.threads import leading

pytestmark = pytest.mark.system

SIZES, SIZES_V41 = (
    replace(config.from_json(fields, 3), vocab_size=288, draft_vocab_size=288, noise_token_id=287, sliding_window=4)
    for fields in (CODED, CODED_V41)
)


class Whole:
    draft_ids = np.arange(288)


@pytest.mark.parametrize(
    ("c", "size", "tensors"), [(SIZES, 3, as_published), (SIZES, 2, in_floats), (SIZES_V41, 2, as_published)]
)
def test_greedy_sparse_and_dense_drafts_are_those_of_one_rank(c, size, tensors):
    # The last bit of a sum can round an activation of the compiled experts the other way.
    stored, close = tensors(c), 1e-5 if tensors is in_floats else 1e-4

    def sharded(group):
        return ShardedNetwork(group, V4Network(c, stored, ranks=group), c)

    tokens, rows, hidden = drafts(V4Network(c, stored), Whole)
    with leading(size, lambda group: sharded(group).follow()) as leader:
        found = drafts(sharded(leader), Whole)
    assert found[0] == tokens
    np.testing.assert_allclose(found[1], rows, rtol=0, atol=close)
    np.testing.assert_allclose(found[2], hidden, rtol=0, atol=10 * close)


def test_each_rank_needs_an_expert():
    class Nine:
        rank, size = 0, 9

    with pytest.raises(UserError, match="one of the 8 experts"):
        V4Network(SIZES, {}, ranks=Nine)
