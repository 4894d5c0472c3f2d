"""The harness's draws are the standard's: the example of SPEC.md, and the serving path's own code."""

from random import Random

import pytest

from dspark.sampling.philox import Domain, Keys
from dspark_proto.philox import DrawKey, drawn


def test_the_example_of_the_standard() -> None:
    key = DrawKey(seed=-1, position=4, round=1)
    assert key.words() == (616752442, 1912704175, 3886998619, 335860284)
    assert key.uniform() == 2409189
    assert DrawKey(seed=2**64 - 1, position=4, round=1).uniform() == 2409189


def test_every_field_goes_where_the_workers_put_it() -> None:
    random = Random(5)
    for _ in range(50):
        seed, position, round_ = random.randrange(-(2**63), 2**63), random.randrange(2**32), random.randrange(2**32)
        resets, choice = random.randrange(2**24), random.randrange(256)
        ours = Keys(seed, resets, round_, choice).draw24(Domain.PROPOSAL, position)
        assert DrawKey(seed, position, round_, resets, choice).uniform() == ours


def test_a_token_is_the_first_whose_cumulative_count_is_above() -> None:
    counts = (3, 5, 2**24 - 8)
    assert [drawn((2, 4, 9), counts, u) for u in (0, 2, 3, 7, 8, 2**24 - 1)] == [2, 2, 4, 4, 9, 9]
    with pytest.raises(ValueError, match="less than"):
        drawn((2, 4), counts[:2], 8)
