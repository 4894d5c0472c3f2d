"""A rank refuses plans that address what does not exist, or that take more memory than its owner allows."""

import msgspec
import pytest

from dspark.models.description import ModelDescription
from dspark.models.segments import ImageSpan, Segment
from dspark.sampling.target_shards import FindCandidates
from dspark_spark.ranks import plans
from dspark_spark.ranks.plan_checks import PlanChecker, PlanError

pytestmark = pytest.mark.system

SHARE = ModelDescription(
    1, 50, 1, True, max_context=4096, has_constant_pass_time=True, position_bytes=1000, cache_grows=True
)


def admit(*sent):
    """Check plans after a cache that reserves eight times the budget, and a pass with two rows of logits."""
    checker = PlanChecker(SHARE, vocab=100, max_bytes=1_000_000)
    for plan in (plans.NewCache(1, 2, 4000, None, []), plans.Forward(1, [Segment(0, 0, [1, 99])], [0, 1]), *sent):
        checker.admit(msgspec.msgpack.decode(msgspec.msgpack.encode(plan), type=plans.Plan))


@pytest.mark.parametrize(
    "plan",
    [
        plans.NewCache(2, 10**9, 1, None, []),
        plans.NewCache(2, 1, 1, None, [7]),
        plans.Forward(2, [Segment(0, 0, [1])], []),
        plans.Forward(1, [], []),
        plans.Forward(1, [Segment(0, 0, [])], []),
        plans.Forward(1, [Segment(-1, 0, [1])], []),
        plans.Forward(1, [Segment(0, -1, [1])], []),
        plans.Forward(1, [Segment(0, 0, [100])], []),
        plans.Forward(1, [Segment(0, 0, [1], images=[ImageSpan(0, 1, 1)])], []),
        plans.Forward(1, [Segment(0, 0, [1])] * 2, []),
        plans.Forward(1, [Segment(0, 0, [1])], [0, 0]),
        plans.CopyRows(1, 2, 0, 1, 0),
        plans.SaveRows(1, 0, 4001, 0, 5, []),
        plans.SaveState(1, 0, 2, 5, []),
        plans.Distribute(plans.RestoreState(1, 0, 0), [[1], [1]]),
        plans.RestoreState(1, 5, 0),
        plans.Collect(5),
        plans.Distribute(plans.RestoreRows(1, 0, 0, 2, 0), [[1], [10**12]]),
        plans.Fetch([2]),
        plans.Fetch([0] * 3),
        plans.Answer([FindCandidates(0, 10**9, None)]),
    ],
    ids=repr,
)
def test_an_invalid_plan_is_refused(plan):
    with pytest.raises((PlanError, msgspec.ValidationError)):
        admit(plan)


def test_memory_counts_from_when_it_is_written_until_it_is_freed():
    first, second = (plans.Forward(1, [Segment(slot, 0, [1] * 600)], []) for slot in range(2))
    admit(first, plans.FreeSlot(1, 0, 0), second)
    admit(first, plans.SaveRows(1, 0, 256, 0, 5, []), plans.SaveRows(1, 0, 256, 0, 6, [5]))
    for too_much in (second, plans.SaveRows(1, 0, 600, 0, 5, [])):
        with pytest.raises(PlanError, match="smaller --kv-cache-tokens"):
            admit(first, too_much)
