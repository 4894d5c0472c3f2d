"""The time of a pass by its rows: profiled once, and corrected by what steps really take."""

import pytest

from dspark.models.segments import Segment
from dspark_spark.engine.pacing.pass_times import PassTimes, _profile_sizes, make_forward_timer
from tests.conftest import TinyPair
from tests.support.rig import load_parts


@pytest.mark.parametrize(
    ("most", "points"), [(1, [1]), (2, [1, 2]), (6, [1, 2, 3, 4, 6]), (20, [1, 2, 3, 4, 6, 8, 12, 16, 20])]
)
def test_profiled_points(most: int, points: list[int]) -> None:
    assert _profile_sizes(most) == points


def test_times_follow_what_steps_took() -> None:
    times = PassTimes(12, lambda rows: 0.010 + 0.001 * rows)
    for _ in range(100):
        times.observe(1, 5, 0.045)  # three times what the profile says, as in a long context
    assert times.curve(1).seconds(5) == pytest.approx(0.045, rel=0.01)
    assert times.curve(1).seconds(1) == pytest.approx(0.033, rel=0.01)  # which was not seen, and is slower as well
    assert times.curve(1).seconds(12) == pytest.approx(0.066, rel=0.01)
    for _ in range(400):
        times.observe(1, 5, 0.045)
        times.observe(1, 8, 0.090)  # a size that is slower than its place in the profile
    # The sizes between them were never seen, so both are pulled towards those a little.
    assert times.curve(1).seconds(8) == pytest.approx(0.090, rel=0.12)
    assert times.curve(1).seconds(5) == pytest.approx(0.045, rel=0.12)
    before = times.curve(1)
    for rows, seconds in ((13, 1.0), (0, 1.0), (5, 0.0)):  # larger than the profile, and no measurements
        times.observe(1, rows, seconds)
    assert times.curve(1) is before


def test_a_size_that_was_profiled_in_a_bad_moment_finds_its_place_within_an_answer() -> None:
    times = PassTimes(6, lambda rows: 0.011 if rows > 2 else 0.010)
    for rows in (2, 3, 4) * 24:
        times.observe(1, rows, 0.010)
    assert times.curve(1).seconds(3) / times.curve(1).seconds(2) < 1.03


def test_a_stall_in_the_first_step_of_a_size_hardly_moves_it() -> None:
    times = PassTimes(6, lambda rows: 0.010)
    for rows, seconds in [*[(2, 0.010)] * 8, (6, 0.1), *[(2, 0.010)] * 8]:
        times.observe(1, rows, seconds)
    assert times.curve(1).seconds(6) / times.curve(1).seconds(4) < 1.04


def test_the_timer_runs_the_model_on_a_cache_of_its_own(tiny_pair: TinyPair) -> None:
    parts = load_parts(tiny_pair.target, tiny_pair.drafter)
    cache = parts.model.new_cache(1, 16)
    parts.model.forward(cache, [Segment(0, 0, [3, 14, 15, 92, 65, 35])], logit_rows=[5])
    before = cache.keys[0].clone()
    measure = make_forward_timer(parts.model, [3, 14, 10**6])
    assert 0 < measure(1) < 10
    assert 0 < measure(8) < 10
    assert bool((cache.keys[0] == before).all())
