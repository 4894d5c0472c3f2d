"""Estimates how long the verifier takes per round, and how many drafts it verifies. The protocol tells neither.

A draft worker needs both to *work ahead*, which means to run drafter *passes* for the next round during a verification.
A verification lasts from the worker's reply to the verifier's next request for drafts, its STEP.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from statistics import fmean

from dspark_proto.limits import DEPTH_MAX

RECENT_SAMPLES = 24
"""The number of verifications, and of passes, whose times are kept."""
DEFAULT_PASSES = 4
"""The number of passes that are assumed to fit into a verification before one has been timed."""
NEGLIGIBLE_WAIT_NS = 500_000
"""A STEP may always wait this long for a pass, which is less than the jitter of most links."""
PRIOR_CUT_RATE = 0.05
"""The assumed probability that the verifier stops verifying at a given depth, before any observation."""
PRIOR_WEIGHT = 2.0
"""The number of observations that `PRIOR_CUT_RATE` counts as."""
DECAY_PER_ROUND = 0.99
"""The weight that an observation keeps after a round. The decay lets a depth that was often cut be tried again."""


class VerificationTimes:
    """Predicts when the next STEP arrives. A pass cannot be interrupted, so a STEP has to wait for one that runs."""

    def __init__(self) -> None:
        self._verifications_ns: deque[int] = deque(maxlen=RECENT_SAMPLES)
        self._passes_ns: deque[int] = deque(maxlen=RECENT_SAMPLES)
        self._replied_ns: int | None = None
        self._last_pass_started_ns = 0
        self._last_pass_ended_ns = 0
        self._rounds_without_pass = 0

    @property
    def last_verification_ns(self) -> int:
        return self._verifications_ns[-1] if self._verifications_ns else 0

    def record_reply(self, now_ns: int) -> None:
        """Note that the worker has sent its drafts, which begins a verification."""
        self._replied_ns = now_ns
        self._rounds_without_pass += 1
        if self._rounds_without_pass > RECENT_SAMPLES:  # otherwise one slow period would stop working ahead for good
            self._passes_ns.clear()

    def record_step(self, now_ns: int) -> None:
        """Note that a STEP has arrived, which ends a verification."""
        if self._replied_ns is None:
            return
        arrived_ns = now_ns
        if self._last_pass_started_ns >= self._replied_ns and now_ns - self._last_pass_ended_ns < NEGLIGIBLE_WAIT_NS:
            # The STEP arrived during the last pass, so assume its middle. Its end would hide the delay that it caused.
            arrived_ns = (self._last_pass_started_ns + self._last_pass_ended_ns) // 2
        self._verifications_ns.append(arrived_ns - self._replied_ns)
        self._replied_ns = None

    def record_pass(self, started_ns: int, ended_ns: int) -> None:
        self._passes_ns.append(ended_ns - started_ns)
        self._last_pass_started_ns = started_ns
        self._last_pass_ended_ns = ended_ns
        self._rounds_without_pass = 0

    def is_pass_worthwhile(self, saved_passes: float, now_ns: int) -> bool:
        """Return whether a pass that starts now saves more time than the next STEP is expected to wait for it."""
        if not (self._verifications_ns and self._passes_ns):
            return True
        pass_ns = self._estimate_pass_ns()
        waits_ns = [max(0, pass_ns - left_ns) for left_ns in self._list_times_left_ns(now_ns) if left_ns > 0]
        expected_wait_ns = fmean(waits_ns) if waits_ns else pass_ns / 2  # an overdue STEP may come at any moment
        return expected_wait_ns <= max(saved_passes * pass_ns, NEGLIGIBLE_WAIT_NS)

    def count_fitting_passes(self, now_ns: int) -> int:
        """Return how many more passes fit before the STEP, judging by the lower quartile of recent verifications."""
        if not (self._verifications_ns and self._passes_ns):
            return DEFAULT_PASSES
        left_ns = _quantile(self._list_times_left_ns(now_ns), 0.25)
        return (max(0, left_ns) + NEGLIGIBLE_WAIT_NS) // self._estimate_pass_ns()

    def _list_times_left_ns(self, now_ns: int) -> list[int]:
        """Return the time until the STEP, if this verification were to take as long as each of the recent ones."""
        elapsed_ns = 0 if self._replied_ns is None else now_ns - self._replied_ns
        return [verification_ns - elapsed_ns for verification_ns in self._verifications_ns]

    def _estimate_pass_ns(self) -> int:
        # The median would be too low for a drafter with another tokenizer, which answers some calls from its cache.
        return max(1, _quantile(self._passes_ns, 0.75))


class CutRates:
    """Estimates how often the verifier cuts a chain at each depth, which means that it verifies no later draft.

    A cut shows when the verifier's own token equals the next draft, which it would otherwise have accepted.
    """

    def __init__(self) -> None:
        self._cuts = [0.0] * DEPTH_MAX
        self._observations = [0.0] * DEPTH_MAX

    def record(self, drafts: Sequence[int], committed: Sequence[int]) -> None:
        """Learn from a round. `committed` holds its accepted drafts and the verifier's token."""
        self._cuts = [count * DECAY_PER_ROUND for count in self._cuts]
        self._observations = [count * DECAY_PER_ROUND for count in self._observations]
        for depth, (draft, token) in enumerate(zip(drafts, committed, strict=False)):
            if draft != token:
                return
            self._observations[depth] += 1
            if depth == len(committed) - 1:
                self._cuts[depth] += 1

    def rate_after(self, depth: int) -> float:
        """Return the probability that the verifier cuts a chain after `depth` drafts, if it has accepted those."""
        return (self._cuts[depth] + PRIOR_WEIGHT * PRIOR_CUT_RATE) / (self._observations[depth] + PRIOR_WEIGHT)


def _quantile(values: Iterable[int], share: float) -> int:
    ordered = sorted(values)
    return ordered[int(share * len(ordered))]
