"""A worker fits its work ahead to the verifier's time and depth."""

import pytest

from dspark_workers.ahead.verifier_stats import PRIOR_CUT_RATE, CutRates, VerificationTimes

MS = 1_000_000


class Rounds:
    """A worker on a simulated clock, which always has a pass that is worth a twentieth of its time."""

    def __init__(self):
        self.times = VerificationTimes()
        self.now_ns = 0

    def run(self, count, verification_ms, pass_ms):
        """Return the passes of the last round, and the milliseconds that its STEP waited."""
        for _ in range(count):
            self.times.record_reply(self.now_ns)
            step_ns = self.now_ns + verification_ms * MS
            passes = 0
            while self.now_ns < step_ns and self.times.is_pass_worthwhile(0.05, self.now_ns):
                self.times.record_pass(self.now_ns, self.now_ns + pass_ms * MS)
                self.now_ns += pass_ms * MS
                passes += 1
            self.now_ns = max(self.now_ns, step_ns)
            self.times.record_step(self.now_ns)
        return passes, (self.now_ns - step_ns) / MS


@pytest.mark.parametrize(("verification_ms", "passes"), [(50, 2), (105, 5), (310, 15)])
def test_the_passes_fill_the_verification_and_no_step_waits(verification_ms, passes):
    rounds = Rounds()
    assert rounds.run(3, verification_ms, pass_ms=20) == (passes, 0)
    assert rounds.times.count_fitting_passes(rounds.now_ns) == passes


def test_it_follows_a_verifier_that_becomes_faster():
    rounds = Rounds()
    rounds.run(50, verification_ms=310, pass_ms=20)
    assert rounds.run(5, verification_ms=50, pass_ms=20) == (2, 0)


def test_passes_that_were_too_slow_once_are_tried_again():
    rounds = Rounds()
    rounds.run(30, verification_ms=105, pass_ms=500)
    assert rounds.run(30, verification_ms=105, pass_ms=20) == (5, 0)


def test_passes_that_stay_too_slow_delay_few_steps():
    rounds = Rounds()
    waits_ms = [rounds.run(1, verification_ms=10, pass_ms=50)[1] for _ in range(200)]
    assert waits_ms.count(0) >= 190


def test_a_cut_shows_where_the_verifiers_token_is_the_next_draft():
    rates = CutRates()
    for _ in range(50):
        rates.record([1, 2, 3, 4], committed=[1, 2, 3])
        rates.record([1, 2, 3, 4], committed=[1, 9])
    assert max(rates.rate_after(0), rates.rate_after(1)) < 0.01
    assert rates.rate_after(2) > 0.9
    assert rates.rate_after(3) == PRIOR_CUT_RATE
