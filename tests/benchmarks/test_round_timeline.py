"""The order of a benchmark's arms, and the account of a remote drafter's time."""

from collections import Counter, defaultdict
from itertools import pairwise

import numpy as np
import pytest

from dspark.bench.runner import order_arms
from tests.benchmarks import round_timeline
from tests.benchmarks.round_timeline import TracedStep

pytestmark = pytest.mark.system


def make_step(start_ms, wait_ms, verify_ms=100, verified=3):
    stage_s = defaultdict(float, drafter=wait_ms / 1e3, verify=verify_ms / 1e3)
    return TracedStep(start_ms / 1e3, (start_ms + wait_ms + verify_ms) / 1e3, verified, 1, stage_s)


MISS_THEN_HIT = [make_step(0, wait_ms=24), make_step(124, wait_ms=6)]
PASSES = np.array([(1, 11), (12, 22), (30, 50), (118, 128), (129, 140)]) / 1e3
"""The fourth pass overruns the verification. The fifth begins while the hit's reply is on its way."""


def test_each_pass_counts_where_it_ran():
    summary = round_timeline.summarize_drafter(MISS_THEN_HIT, PASSES)
    assert summary == {"hit_rate": 0.5, "awaited": 10, "overrun": 2, "ahead": 18}


def test_more_drafts_are_no_slowdown_of_the_target():
    alone = [make_step(0, 0, verify_ms=100, verified=1)] * 9 + [make_step(0, 0, verify_ms=200, verified=5)]
    assert round_timeline.compare_target_passes([make_step(0, 0, verify_ms=220, verified=5)], alone) == 1.1


def test_the_picture_shows_a_miss_and_a_hit(tmp_path):
    pytest.importorskip("matplotlib")
    assert round_timeline.find_miss_and_hit(MISS_THEN_HIT[::-1], PASSES) is None
    round_timeline.draw(round_timeline.find_miss_and_hit(MISS_THEN_HIT, PASSES), "title", tmp_path / "round.svg")
    picture = (tmp_path / "round.svg").read_text()
    assert "miss: waits 24 ms" in picture
    assert "hit: waits 6 ms" in picture


def test_each_arm_takes_each_place_equally_often_and_follows_every_other():
    orders = [order_arms("abcd", repetition) for repetition in range(16)]
    assert set(Counter(place for order in orders for place in enumerate(order)).values()) == {4}
    assert len({pair for order in orders for pair in pairwise(order)}) == 12
