"""Runs one household: it takes each step that `LayoutPolicy` asks for on toy machines, and reports the outcome."""

from collections import Counter, deque
from copy import replace
from dataclasses import dataclass

from dspark.app.pairing.compute import control, offers, steps
from dspark.app.pairing.compute.decisions import ComputeOffer, LayoutPolicy
from dspark.app.pairing.compute.layouts import Layout, MeasuredGuest, RankLayout
from dspark.app.pairing.compute.probes import MachineSpeed
from tests.lab.sim.households import rules
from tests.lab.sim.households.drawing import EVENTFUL_S, Event, Guest, Happening, Household
from tests.lab.sim.households.rules import BrokenRuleError

SETTLED_AT_S = EVENTFUL_S + 4200
"""The time from which nothing may change any more. A guest that came and went often waits for up to an hour."""
END_S = SETTLED_AT_S + 3600
_LINK_ENDED = "its link has ended"
_LEAVING_S = 20.0
_MEASURING_S = 2.0
_DOWNLOAD_S = 15.0
_LOADING_S = 10.0
_MAX_STEPS_AT_ONCE = 100
_MAX_REFUSALS = 40
_LOADS_PER_TRIAL = 4
"""The loads of one attempt with a guest that is slower than its probe: two kinds of layout, each with a correction."""
_CLEARLY_FASTER = 1.35
"""A gain that the thresholds for a change, for a further stage and for the usual kind of layout do not explain."""


@dataclass(slots=True)
class _Visit:
    """A guest that is connected."""

    guest: Guest
    link: str
    leaves_at_s: float | None = None
    refusal_count: int = 0
    """The downloads that it has refused since it was last measured."""
    has_refused: bool = False


class Evening:
    """One run of a household. `counts` says how often each thing has happened, and `trace` lists the steps."""

    def __init__(self, household: Household) -> None:
        planner = household.planner
        self.counts: Counter[str] = Counter()
        self.trace: list[str] = []
        self._household = household
        self._planner = planner
        self._decisions = LayoutPolicy(
            lambda: planner, is_forced=planner.is_forced, fits_alone=not planner.needs_guests
        )
        self._events = deque(household.events)
        self._visits: dict[bytes, _Visit] = {}
        self._now_s = 0.0
        self._download: tuple[Layout, float] | None = None
        """The layout that is being fetched, and the time at which that ends."""
        self._shortage: str | None = None

    def run(self) -> None:
        """Run to the end. Raises BrokenRuleError."""
        steps_at_once = 0
        while self._now_s < END_S:
            self._apply_events()
            started_s = self._now_s
            offers = {key: ComputeOffer(visit.guest.name, visit.link) for key, visit in self._visits.items()}
            period = int(self._now_s / self._household.request_s)
            self._take(self._decisions.decide(self._now_s, offers, [period] if period % 2 else []))
            steps_at_once = steps_at_once + 1 if self._now_s == started_s else 0
            if steps_at_once > _MAX_STEPS_AT_ONCE:
                raise BrokenRuleError("unsettled", f"the decisions spin: {self.trace[-4:]}")
        self._check_end()

    def _check_end(self) -> None:
        guests = [visit.guest for visit in self._visits.values()]
        layout = self._decisions.layout
        self.counts[f"ends with {type(layout).__name__}"] += 1
        # A guest whose real passes do not pay is tried again each hour, in case it has only been busy.
        retried_count = sum(1 for guest in guests if guest.real_speed < guest.probed_speed)
        is_optional = not (self._planner.needs_guests or self._planner.is_forced)
        allowed_loads = 2 * _LOADS_PER_TRIAL * retried_count if is_optional else 0
        if self.counts["late loads"] > allowed_loads:
            raise BrokenRuleError(
                "unsettled", f"the model was loaded {self.counts['late loads']} times in the last hour"
            )
        rules.check_outcome(self._planner, layout, guests, self._shortage)
        if layout is not None and not self._planner.is_forced:
            self._check_speed(layout, guests)

    def _check_speed(self, layout: Layout, guests: list[Guest]) -> None:
        """Check that no guest alone would be clearly faster, with at least the same context."""
        for guest in guests:
            is_known = guest.knows_disk and guest.real_speed == guest.probed_speed
            if not is_known:
                continue
            alone = self._planner.plan_stages([_measure(guest)])
            if alone is None or alone.speedup.turn < _CLEARLY_FASTER * layout.speedup.turn:
                continue
            if not (alone.speedup.is_worthwhile or self._planner.needs_guests):
                continue
            caches = self._planner.sizes.caches
            wanted_tokens = max(caches.wanted_context_tokens, self._planner.limit_caches(layout).max_context)
            if self._planner.limit_caches(alone).kv_cache_tokens > wanted_tokens:
                raise BrokenRuleError(
                    "slow", f"{layout} gain {layout.speedup.turn:.2f}, and {alone} {alone.speedup.turn:.2f}"
                )

    # The world.

    def _apply_events(self) -> None:
        while self._events and self._events[0].at_s <= self._now_s:
            self._apply(self._events.popleft())
        for key, visit in list(self._visits.items()):
            if visit.leaves_at_s is not None and self._now_s >= visit.leaves_at_s:
                self._disconnect(key)

    def _apply(self, event: Event) -> None:
        key = event.guest.key
        self._note(f"{event.guest.name} {event.happening.name.lower()}")
        if event.happening is Happening.LEAVES and key in self._decisions.machines:
            self._visits[key].leaves_at_s = self._now_s + _LEAVING_S
            self._decisions.on_leaving(self._now_s, key, _LEAVING_S)
            return
        self._disconnect(key)
        if event.happening is Happening.JOINS:
            self._visits[key] = _Visit(event.guest, link=f"link of {event.at_s}")

    def _disconnect(self, key: bytes) -> None:
        if self._visits.pop(key, None) and key in self._decisions.machines:
            self._decisions.on_failed(self._now_s, key, _LINK_ENDED)

    def _note(self, line: str) -> None:
        self.trace.append(f"{self._now_s:7.0f} s  {line}")

    # The steps.

    def _take(self, step: steps.LayoutStep) -> None:
        self.counts[type(step).__name__] += 1
        decisions = self._decisions
        match step:
            case steps.WaitStep(shortage):
                if shortage is not None and shortage != self._shortage:
                    self._shortage = shortage
                    rules.check_reason(self._planner, [self._visits[key].guest for key in decisions.machines], shortage)
                self._wait()
            case steps.MeasureStep(key):
                self._note(f"measure {key.decode()}")
                self._now_s += _MEASURING_S
                self._visits[key].refusal_count = 0
                decisions.on_measured(self._now_s, _measure(self._visits[key].guest))
            case steps.DismissStep():
                self._dismiss(step)
            case steps.FetchStep(layout):
                self._fetch(layout)
            case steps.LoadStep(layout):
                self._load(layout)
            case steps.MeasureRealSpeedsStep(layout):
                decisions.on_real_speeds([self._visits[guest.key].guest.real_speed for guest in layout.guests])
            case steps.TimePassesStep(layout):
                self._now_s += _MEASURING_S
                decisions.on_timed(self._now_s, layout.speedup)
            case steps.AnnounceStep(layout):
                self._note(f"announce {layout}")

    def _wait(self) -> None:
        """Let time pass, in longer strides once the household is calm."""
        next_event_s = self._events[0].at_s if self._events else END_S
        is_leaving = any(visit.leaves_at_s is not None for visit in self._visits.values())
        stride_s = 1.0 if is_leaving else min(max(next_event_s - self._now_s, 1.0), 7.0 if self._events else 61.0)
        self._now_s += stride_s

    def _dismiss(self, step: steps.DismissStep) -> None:
        self._note(f"dismiss {step.key.decode()} as {step.state}: {step.reason}")
        visit = self._visits.get(step.key)
        if visit is None or _LINK_ENDED in step.reason:  # the reason is about its previous visit
            return
        if visit.leaves_at_s is not None:
            del self._visits[step.key]
            return
        # A server that needs nobody may send a guest away whose disk holds no part at all.
        is_faulty = visit.has_refused or ("disk" in step.reason and not self._planner.needs_guests)
        if step.state == "lost" and step.is_news and not is_faulty:
            raise BrokenRuleError("dropped", f"{visit.guest.name} is healthy, and was lost because {step.reason}")

    def _fetch(self, layout: Layout) -> None:
        for index, machine in enumerate(layout.guests):
            visit = self._visits[machine.key]
            layers = None if isinstance(layout, RankLayout) else layout.layers[index]
            if rules.count_download_bytes(self._planner, layers) > visit.guest.disk_bytes:
                self._note(f"{machine.name} refuses {layers or 'the whole model'}")
                self.counts["refusals"] += 1
                visit.has_refused = True
                visit.refusal_count += 1
                if visit.refusal_count > _MAX_REFUSALS:
                    raise BrokenRuleError("unsettled", f"{machine.name} is offered parts again and again in vain")
                self._now_s += 1
                self._decisions.on_refused(self._now_s, machine.key, "its disk is full")
                return
        if self._download is None or self._download[0] is not layout:
            self._download = (layout, self._now_s + _DOWNLOAD_S)
        self._now_s += _DOWNLOAD_S / 5
        if self._now_s >= self._download[1]:
            self._decisions.on_fetched()

    def _load(self, layout: Layout | None) -> None:
        self._note(f"load {layout}: {getattr(layout, 'layers', '')}")
        if self._now_s >= SETTLED_AT_S:
            self.counts["late loads"] += 1
        self._now_s += _LOADING_S
        if layout is not None:
            guests = [self._visits[machine.key].guest for machine in layout.guests]
            rules.check_memory(self._planner, layout, self._planner.limit_caches(layout), guests)
            if lost_key := self._find_vanished(guests):
                self.counts["failed loads"] += 1
                self._decisions.on_load_failed(self._now_s, layout, lost_key, _LINK_ENDED)
                return
        self._shortage = None
        self._decisions.on_loaded(self._now_s, layout)

    def _find_vanished(self, guests: list[Guest]) -> bytes | None:
        """Return the key of one of these guests that has vanished during the step that has just ended."""
        due = (event for event in self._events if event.at_s <= self._now_s and event.happening is Happening.VANISHES)
        return next((event.guest.key for event in due if event.guest in guests), None)


def _measure(guest: Guest) -> MeasuredGuest:
    """Return what a server learns of a guest from its offer and its probes."""
    offer = control.Offer("", guest.free_bytes, weights_per_s=guest.probed_speed, products_per_s=guest.probed_speed)
    if guest.knows_disk:
        offer = replace(offer, free_disk_bytes=guest.disk_bytes)
    return offers.read_offer(guest.name, guest.key, offer, guest.link, MachineSpeed(weights_per_s=1, products_per_s=1))
