"""With two rounds in flight, late stops, cancellations and preemptions lose no token, add none, and leak nothing."""

from copy import replace

import pytest

from dspark_spark.engine.cache.pool import KVPool
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.step_ahead import StepAhead
from tests.lab.sim.options import draw_options
from tests.lab.sim.world import World

SEED = 1
WORLD = 17
FULL_POOL = {"pooled": True, "slots": 8, "priorities": 1, "prompt_max": 70, "tokens_max": 70}
MANY_STATES = {"recurrent": True, "slots": 8, "priorities": 1, "prompt_max": 20, "tokens_max": 70, "prefill_chunk": 8}


def run(seed=SEED, **changes):
    options = replace(draw_options(SEED, WORLD), slots=3, depth=3, tokens_max=40, priorities=3, period=0)
    assert options.overlaps
    return World(seed, WORLD, 500, options=replace(options, **changes)).run()


@pytest.mark.parametrize("changes", [{}, {"recurrent": True}, {"pooled": True}, {"adaptive_depth": False}], ids=str)
def test_results_that_arrive_late_break_nothing(changes):
    result = run(**changes)
    assert result.violations == []
    counts = result.exercised
    assert 0 < counts["in_round_accepted"] < counts["in_round_verified"]
    assert min(counts["rounds_ahead"], counts["late_stops"], counts["late_leaves"], counts["preemptions"]) > 0


def test_a_request_that_stays_in_the_step_ahead_is_noticed(monkeypatch):
    monkeypatch.setattr(StepAhead, "leave", lambda *arguments: None)
    assert run().violations


def test_a_full_pool_spares_the_round_ahead(monkeypatch):
    assert run(**FULL_POOL).violations == []
    shrink = KVPool.shrink
    monkeypatch.setattr(KVPool, "shrink", lambda pool, slot, length, ahead_end=0: shrink(pool, slot, length))
    assert run(**FULL_POOL).violations


def test_a_request_whose_state_waits_to_be_saved_joins_no_further_step(monkeypatch):
    assert run(seed=3, **MANY_STATES).violations == []
    launch = StepAhead.launch

    def launch_with_blocked(ahead, current, ready, has_arrivals):
        launch(ahead, current, [*ready, *(sequence for sequence, _ in current.batch.decoding)], has_arrivals)

    monkeypatch.setattr(StepAhead, "launch", launch_with_blocked)
    assert run(seed=3, **MANY_STATES).violations


def test_the_pool_counts_all_entries_of_a_request_that_ends_while_its_state_waits_to_be_saved(monkeypatch):
    """A request that takes the slot over may trim it to that count."""
    release = PrefixCache.release
    are_counted = []

    def release_and_check(cache, sequence, keep):
        is_saving = sequence.decoding and cache.transfers.is_blocked(sequence.slot)
        release(cache, sequence, keep)
        if is_saving:
            are_counted.append(cache.pool.allocated[sequence.slot] >= sequence.computed)

    monkeypatch.setattr(PrefixCache, "release", release_and_check)
    assert run(**MANY_STATES).violations == []
    assert set(are_counted) == {True}
