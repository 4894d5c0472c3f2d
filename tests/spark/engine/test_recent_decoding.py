"""The shown speedup follows the last seconds of traffic, and a loss gets its cause. The test gives all times."""

import time

import pytest
from msgspec import structs

from dspark_spark.drafting.decode_time import DecodeStep, DecodeTime, DraftWait
from dspark_spark.monitoring import speedup_view
from dspark_spark.monitoring.recent_decoding import RecentDecoding

PLAIN_STEP_S = 0.010
WORKER = ("tcp://a:1", "drafter")
PAUSED = DecodeStep(DecodeTime(PLAIN_STEP_S, PLAIN_STEP_S, 1))


def drafted(tokens=2.4, link_s=0.001, worker_s=0.002, unanswered_s=0.0):
    wait = DraftWait(link_s, worker_s, unanswered_s)
    times = DecodeTime(1.3 * PLAIN_STEP_S + sum(wait), tokens * PLAIN_STEP_S, 1)
    return DecodeStep(times, wait, {WORKER: times})


GOOD = drafted()
LATE = drafted(tokens=1, link_s=0, worker_s=0, unanswered_s=1.0)


class Traffic:
    def __init__(self):
        self.recent = RecentDecoding()
        self.now_s = 0.0

    def run(self, step, seconds, busy_share=1.0):
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            self.now_s += step.time.spent_s / busy_share
            self.recent.record(step, self.now_s)
        return self.recent.summarize()[0]


@pytest.mark.parametrize("busy_share", [1.0, 0.05])
@pytest.mark.parametrize("bad", [drafted(link_s=0.03), LATE, PAUSED])
def test_half_a_minute_after_a_change_nothing_of_the_past_is_left(bad, busy_share):
    traffic = Traffic()
    for step, seconds in ((GOOD, 100), (bad, 30), (GOOD, 30)):
        assert traffic.run(step, seconds, busy_share).time.speedup == pytest.approx(step.time.speedup, rel=0.01)


def test_good_seconds_do_not_hide_late_rounds_and_the_pause_after_them():
    traffic = Traffic()
    traffic.run(GOOD, 20)
    traffic.recent.record_sent(200_000, traffic.now_s)
    traffic.run(LATE, 0.5)
    summary = traffic.run(PAUSED, 3)
    assert summary.time.speedup == pytest.approx(3 / 4, abs=0.02)
    assert traffic.recent.summarize()[1][WORKER] == LATE.time
    assert "bandwidth for 200 kB in 1.00 s" in speedup_view.describe(summary.as_facts())[1]


@pytest.mark.parametrize(
    ("step", "cause", "words"),
    [
        (drafted(link_s=0.02), "link", "the link was slow: it took 57%"),
        (drafted(worker_s=0.02), "worker", "drafting was slow: it took 59%"),
        (drafted(tokens=1.1, worker_s=0.005), "acceptance", "acceptance was too low"),
        (drafted(tokens=1.0, link_s=0.1), "link", "the link was slow"),
        (LATE, "late", "came too late"),
    ],
)
def test_the_cause_of_a_loss_is_named_for_as_long_as_its_pause_lasts(step, cause, words):
    traffic = Traffic()
    assert traffic.run(GOOD, 20).loss_cause is None
    traffic.run(step, 3)
    for seconds in (2, 60):
        facts = traffic.run(PAUSED, seconds).as_facts()
        assert facts["recent_decoding"]["loss_cause"] == cause
    assert words in speedup_view.describe(facts)[1]


def test_a_figure_says_if_it_rests_on_few_rounds_or_is_old():
    traffic = Traffic()
    assert speedup_view.describe(traffic.recent.summarize()[0].as_facts()) == []
    (line,) = speedup_view.describe(traffic.run(GOOD, 0.99).as_facts())
    assert line == "speed over no drafts: 1.50x? (an estimate for the last 1.0 s of decoding, only 62 rounds)"
    summary = structs.replace(traffic.run(GOOD, 0.99), end_timestamp_s=time.time() - 7200)
    (line,) = speedup_view.describe(summary.as_facts())
    assert line.startswith("speed over no drafts: 1.50x (an estimate for the last 2.0 s of decoding, 124 rounds, 12")


def test_the_heartbeats_of_an_idle_link_do_not_add_up():
    recent = RecentDecoding()
    for second in range(1000):
        recent.record_sent(100, second)
    recent.record(LATE, 1000)
    assert 0 < recent.summarize()[0].sent_bytes <= 1600
