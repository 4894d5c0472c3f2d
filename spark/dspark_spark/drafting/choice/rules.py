"""Who drafts: the server's own drafter, or other machines, and whether the own one may be ended.

A machine that comes is *tried*: it drafts alone until it is measured, and then the own drafter does, unless that is
measured already. It is *kept* unless it is clearly slower, and then *set aside*. A kept one that turns slow is tried
again. The own drafter is ended while a machine is kept, and started when the last one takes its leave, when none has
been up for a while, or when a trial is about to fail against an old measurement.

Against flapping: a kept machine may be slower than a new one, each further rejection lasts twice as long, and so does
the time for which the own drafter stays after each further start.

Exactness: it sees only times of turns that are over, and its choice is for rounds that have not been asked for, which
draw with fresh keys. A round under way stays with its worker, and is verified as ever (`draft_pool`).

It reads no clock, starts nothing and never waits. Owned by the engine thread; others may read its fields.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from dspark.process import logs
from dspark_spark.drafting.choice.waits import Wait, Waits, gain_over, mean_share

logger = logging.getLogger(__name__)
logger.addHandler(logging.NullHandler())  # the simulator sets up no log

OWN = ""
"""Stands for all own workers, among the addresses of the others."""
TRIED_BELOW, KEPT_BELOW = 0.95, 0.90
"""Gains that are clearly slower. A few percent are a fair price for the memory."""
ROUNDS = 12
"""That measure a drafter, and between two looks at a kept one."""
DRY_TURNS, LAST_ROUNDS = 16, 3
"""Behind a very bad link drafting soon rests. After so many turns without drafts, the last rounds must do."""
FRESH_ROUNDS = 64
"""For so many rounds of others a measurement of the own drafter is good enough to set a machine aside."""
LOST_ROUND = 0.5
"""What a round without an answer costs beyond its wait, in passes of the target: the drafts that would have held."""
FAR_MS = 20.0
"""Behind a longer round trip the own drafter is measured first, since that may spare the trial."""
AWAY_S = 5.0
STAY_S, LONGEST_STAY_S = 30.0, 3600.0
"""How long the own drafter stays after a further start."""
RETRY_S = 600.0
LONGEST_RETRY_S = 4 * 3600.0
SOONER = 20
"""So many times sooner a machine is tried again once its round trip has halved, or it has been away."""


@dataclass(slots=True)
class Standing:
    """Of one other machine. aside_s, round_trip_ms: when it was set aside last, and what its link took then."""

    verdict: Literal["untried", "kept", "aside"] = "untried"
    waits: Waits = field(default_factory=Waits)
    gain: float | None = None
    why_not: str | None = None
    aside_s: float = 0.0
    pause_s: float = 0.0
    round_trip_ms: float | None = None
    was_away: bool = False


class Rules:
    """used: who is to get the requests. in_passes: each draft takes the drafter a pass of its own.

    on_change: called when what was learned of the drafter's times holds no longer.
    """

    def __init__(self, *, has_own: bool, in_passes: bool) -> None:
        self.wants_own = self._has_own = has_own
        self.used: frozenset[str] = frozenset([OWN])
        self.trial: str | None = None
        self.standings: dict[str, Standing] = {}
        self.on_change: Callable[[], None] = lambda: None
        self._in_passes = in_passes
        self._own = Waits()
        self._target_s = self._up_s = self._own_since_s = self._stay_s = 0.0
        self._own_age = self._dry = self._rounds = 0

    def timed(self, drafters: set[str], wait_s: float, target_s: float, depth: int, *, is_lost: bool) -> None:
        """A turn has waited for these. depth: of the deepest chain. is_lost: a proposal has not come."""
        if target_s <= 0 or not (depth or is_lost) or (OWN in drafters and len(drafters) > 1):
            return
        wait = Wait(wait_s / target_s + LOST_ROUND * is_lost, max(1, depth) if self._in_passes else 1)
        self._dry, self._rounds = 0, self._rounds + 1
        self._target_s += (target_s - self._target_s) / ROUNDS if self._target_s else target_s
        if OWN in drafters and self._own_age > FRESH_ROUNDS:
            self._own.clear()
        self._own_age = 0 if OWN in drafters else self._own_age + 1
        for name in drafters:
            waits = self._waits(name)
            waits.seen.append(wait)
            waits.is_measured |= len(waits.seen) >= ROUNDS
            if name != OWN and self._rounds % ROUNDS == 0:
                self._watch(self.standings[name], 0)

    def went_without(self) -> None:
        """A turn has asked nobody, because drafting rests or the worker is not ready."""
        self._dry += 1
        for name in self.used if self._dry == DRY_TURNS and self._rounds > 1 else ():
            waits = self._waits(name)
            waits.is_measured = len(waits.seen) > 1
            if name != OWN:
                self._watch(self.standings[name], -LAST_ROUNDS)

    def look(self, now_s: float, up: Mapping[str, float | None], leaving: Sequence[str] = ()) -> bool:
        """Returns whether `used` has changed. up: who could draft now, with the round trip in ms. leaving: said so."""
        before = self.used, self.trial
        others = {name: self.standings.setdefault(name, Standing()) for name in up if name != OWN}
        for name, standing in self.standings.items():
            if name not in up:
                standing.was_away = True
            elif not self._has_own:
                standing.verdict = "kept"
            elif standing.verdict == "aside" and _is_due(standing, now_s, up[name]):
                standing.verdict = "untried"
        if self.trial not in others or not others[self.trial].waits.seen:
            self.trial = next((name for name, one in others.items() if self._begins(name, one, up)), None)
        lacks_own = self.trial is not None and self._judge(self.trial, now_s, up)
        kept = frozenset(name for name, standing in others.items() if standing.verdict == "kept")
        self._tend_own(now_s, leaving, is_needed=lacks_own, has_others=bool(kept or self.trial), is_spare=bool(kept))
        if self.trial is not None:
            self.used = frozenset([OWN if lacks_own and OWN in up else self.trial])
        elif kept or self.wants_own:  # else those that have just gone are still the choice, and are missed
            self.used = kept or frozenset([OWN] if OWN in up or not others else others)
        if before != (self.used, self.trial):
            self._dry = self._rounds = 0
            self.on_change()
        return before[0] != self.used

    def _waits(self, name: str) -> Waits:
        return self._own if name == OWN else self.standings.setdefault(name, Standing()).waits

    @property
    def _is_own_fresh(self) -> bool:
        return self._own.is_measured and self._own_age <= FRESH_ROUNDS

    def _begins(self, name: str, standing: Standing, up: Mapping[str, float | None]) -> bool:
        """Whether its trial does. No round is spent on a machine whose round trip alone makes it clearly slower."""
        if standing.verdict != "untried":
            return False
        if ((round_trip_ms := up[name]) or 0) > FAR_MS and OWN in up and not self._own.is_measured:
            return False
        if round_trip_ms is not None and self._is_own_fresh:
            wait_ms = 1e3 * self._target_s * mean_share(self._own.seen)
            target_ms = 1e3 * self._target_s
            if (target_ms + wait_ms) / (target_ms + round_trip_ms) < TRIED_BELOW:
                why = f"a round trip to it takes {round_trip_ms:.3g} ms, and drafting here only {wait_ms:.3g} ms"
                _say_why_not(name, standing, why)
                return False
        standing.waits.clear()
        return True

    def _judge(self, name: str, now_s: float, up: Mapping[str, float | None]) -> bool:
        """End the trial if it can be. Returns whether it waits for a measurement of the own drafter."""
        standing = self.standings[name]
        if not (standing.waits.is_measured and self._own.is_measured):
            return standing.waits.is_measured
        gain = gain_over(self._own.seen, standing.waits.seen)
        if gain.at_best >= TRIED_BELOW:
            standing.verdict = "kept"
            standing.why_not = None
            text = "%s drafts from now on: answers are %.2f times as fast as with the own drafter"
            logger.info(text, name, gain.measured, extra=logs.event("chosen", worker=name))
        elif self._is_own_fresh or any(self.standings[one].verdict == "kept" for one in up if one != OWN):
            standing.verdict, standing.aside_s, standing.round_trip_ms = "aside", now_s, up[name]
            standing.pause_s = min(LONGEST_RETRY_S, max(RETRY_S, 2 * standing.pause_s))
            standing.was_away = False
            link = "" if up[name] is None else f" (a round trip takes {up[name]:.3g} ms)"
            _say_why_not(name, standing, f"with it answers were only {gain.measured:.2f} times as fast{link}")
        else:
            return True
        standing.gain = round(gain.measured, 3)
        self.trial = None
        return False

    def _watch(self, standing: Standing, first: int) -> None:
        """Doubt a kept machine if its waits from `first` on are too long."""
        if standing.verdict == "kept" and self._own.is_measured and len(standing.waits.seen) > 1:
            gain = gain_over(self._own.seen, list(standing.waits.seen)[first:])
            if gain.at_best < KEPT_BELOW:
                standing.verdict = "untried"
            elif not first:
                standing.gain = round(gain.measured, 3)

    def _tend_own(
        self, now_s: float, leaving: Sequence[str], *, is_needed: bool, has_others: bool, is_spare: bool
    ) -> None:
        if has_others:
            self._up_s = now_s
        last = None if has_others else next((name for name in leaving if name in self.used), None)
        if self.wants_own:
            if is_spare and self.trial is None and now_s - self._own_since_s >= self._stay_s:
                self.wants_own = False
                self._own_since_s = now_s
        elif self._has_own and (is_needed or last or now_s - self._up_s > AWAY_S):
            was_calm = now_s - self._own_since_s >= LONGEST_STAY_S
            self._stay_s = STAY_S if was_calm else min(LONGEST_STAY_S, max(STAY_S, 2 * self._stay_s))
            self.wants_own = True
            self._own_since_s = now_s
            why = f"{self.trial} may be slower" if is_needed else f"no other machine has been of use for {AWAY_S:g} s"
            why = f"{last} is leaving" if last else why
            logger.info("the own drafter starts again, because %s", why, extra=logs.event("own_started"))


def _is_due(standing: Standing, now_s: float, round_trip_ms: float | None) -> bool:
    has_halved = round_trip_ms is not None and 2 * round_trip_ms < (standing.round_trip_ms or 0)
    return now_s - standing.aside_s >= standing.pause_s / (SOONER if has_halved or standing.was_away else 1)


def _say_why_not(name: str, standing: Standing, why: str) -> None:
    """In the log only once, until the machine has been kept."""
    if standing.why_not is None:
        logger.warning("%s is not used, because %s", name, why, extra=logs.event("set_aside", worker=name))
    standing.why_not = why
