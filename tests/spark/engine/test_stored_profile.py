"""The pass times of an earlier start replace the trial passes, and a bad profile does not stay."""

import pytest

from dspark.process.files import derived_cache
from dspark_spark.engine.pacing.depth import DepthPlanner
from dspark_spark.engine.pacing.pass_times import PassTimes
from dspark_spark.engine.pacing.stored_profile import StoredProfile


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path))


def pass_s(tokens):
    return 1 + tokens / 10


def forbid_passes(tokens):
    pytest.fail("a trial pass ran")


def start(measure, max_batch_tokens=8, key=b"model"):
    return PassTimes(max_batch_tokens, measure, StoredProfile(key))


def test_a_second_start_has_the_same_curve_without_any_pass():
    first = start(pass_s)
    second = start(forbid_passes)
    assert second.size_change_s == 0
    for tokens in range(1, 9):
        assert second.curve(1).seconds(tokens) == first.curve(1).seconds(tokens)


@pytest.mark.parametrize("change", [{"key": b"other model"}, {"max_batch_tokens": 16}])
def test_other_models_and_sizes_are_timed(change):
    start(pass_s)
    assert start(lambda tokens: pass_s(tokens) / 2, **change).curve(1).seconds(4) == pytest.approx(0.7, rel=0.05)


@pytest.mark.parametrize("slownesses", [(3, 1), (1, 3)])
def test_the_times_of_a_busy_machine_do_not_stay(slownesses):
    for slowness in slownesses:
        times = start(lambda tokens, slowness=slowness: slowness * pass_s(tokens))
        while times.refine():
            pass
    assert start(forbid_passes).curve(1).seconds(4) == pytest.approx(pass_s(4), rel=0.05)


def test_a_target_that_is_split_later_stores_nothing():
    planner = DepthPlanner(7, 8, forbid_passes)
    planner.stored_profile = StoredProfile(b"model")
    planner.change_target(pass_s)
    planner.profile()
    assert StoredProfile(b"model").fastest_s == {}
