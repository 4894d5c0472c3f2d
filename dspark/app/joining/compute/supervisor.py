"""Splits a running server's target with its fastest guest whenever that pays, and goes on alone when the guest is lost.

Invariants:

- A guest that cannot connect as a rank never pauses the server.
- No weights move before the link and both machines have been measured, and the cost model predicts a gain.
- The real passes are timed before and after splitting, and again every few minutes. A split that is slower is undone.
- A share that leaves one rank waiting is corrected, but only once for each guest, since that reloads the target.
- The server answers while the guest downloads. Requests wait only while something is timed and while a target loads.
- Whatever ends the group, the engine's fallback loads the whole target, and running requests continue.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from dspark import system
from dspark.app.joining.compute import probes, sizing
from dspark.app.joining.compute.control import SHARE_PARTS
from dspark.app.joining.compute.engine_access import STOPPED, EngineAccess
from dspark.app.joining.compute.live_gain import LiveGain
from dspark.app.joining.compute.partner import Guests, Partner, find_obstacle
from dspark.app.joining.compute.roster import DeclinedError, HopelessError, Roster, StandbyError, UnbalancedError
from dspark.app.serving.verifier_setup import Verifier
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.shares import compact_bytes_per_token
from dspark.pairing.host import GuestState
from dspark.parallel.group import RankGroup
from dspark.process import logs
from dspark_spark.build import Spark

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
IDLE_WAIT_S = 30.0
"""The time for which splitting waits for running requests to end, since it makes them prefill their text again."""
RECHECK_INTERVAL_S = 300.0
BUSY_REPORT_INTERVAL_S = 10.0
"""The time between two updates of the rank's status while requests run."""
RETIMING_PAUSES_S = (0.0, 3.0, 10.0)
"""The pause before each attempt to see a gain. A machine may be busy for a moment, such as after its download."""
HOPELESS_GAIN = 0.6
"""The predicted gain in decoding below which a refusal is not put down to noise."""
MIN_TAKEOVER_GAIN = 1.15
"""The predicted speedup over the current rank for which another guest replaces it, at the cost of a reload."""


@dataclass(slots=True)
class _Split:
    """The guest that is the rank now, and what is known about its group."""

    partner: Partner
    group: RankGroup
    costs: sizing.CostModel
    live_gain: LiveGain
    recheck_at_s: float = 0.0
    report_at_s: float = 0.0
    reported_step: int = -1
    has_logged_gain: bool = False


class ComputeSupervisor:
    """The thread that looks for a partner for `spark`. With `is_forced`, it splits the target even at a loss."""

    def __init__(self, guests: Guests, verifier: Verifier, spark: Spark, *, is_forced: bool) -> None:
        model = verifier.model
        self._guests = guests
        self._model = model
        self._engine = model.pair.engine
        self._threads = self._engine.options.threads or 1
        self._is_forced = is_forced
        self._idle_wait_s = 0.0 if is_forced else IDLE_WAIT_S
        self._drafts_locally = verifier.drafts_locally
        self._decode_tokens = probes.VERIFIED_TOKENS if model.pair.drafter else 1
        self._roster = Roster(spark.group_facts)
        self._partners: dict[bytes, Partner] = {}
        """The open negotiations by the guest's key, including that of the rank."""
        self._corrected_speeds: dict[bytes, float] = {}
        """The speeds of those guests whose real passes have contradicted the short probe, by their keys."""
        self._split: _Split | None = None
        self._stop = threading.Event()
        self._access = EngineAccess(spark, self._stop)
        self._thread = threading.Thread(target=self._run, name="compute", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stop.set()
        for partner in list(self._partners.values()):
            partner.stop(STOPPED)
        self._thread.join(timeout=2.0)  # it may be hashing a large file

    def _run(self) -> None:
        while not self._stop.wait(POLL_INTERVAL_S):
            self._watch_split()
            due = self._roster.list_due(self._guests.host.guests, has_rank=self._split is not None)
            self._choose_among([guest for guest in due if guest.key not in self._partners])
        for partner in self._partners.values():
            partner.close(STOPPED)

    # Choosing the rank.

    def _choose_among(self, guests: list[GuestState]) -> None:
        """Measure the guests, and split the target with the best, unless the current rank is about as good."""
        candidates = self._measure_guests(guests)
        if not candidates:
            return
        gains = {partner: costs.predict().decode for partner, costs in candidates.items()}
        if self._split:
            gains[self._split.partner] = MIN_TAKEOVER_GAIN * self._split.costs.predict().decode
        best = max(gains, key=lambda partner: gains[partner])
        for partner in candidates.keys() - {best}:
            self._put_on_standby(partner, best)
        if best in candidates:
            with self._dismissing_on_error(best.guest):
                self._split_with(best, candidates[best])

    def _measure_guests(self, guests: list[GuestState]) -> dict[Partner, sizing.CostModel]:
        """Return the guests with which the target may be split, and dismiss the others."""
        candidates = {}
        alone = self._split.costs.alone if self._split else None
        for guest in guests:
            with self._dismissing_on_error(guest):
                partner = Partner(self._guests, guest, self._engine, stops_drafting=self._drafts_locally)
                self._partners[guest.key] = partner
                if obstacle := find_obstacle(self._engine):
                    raise HopelessError(obstacle)
                note = f"{guest.name} offers to compute, and is being measured"
                self._roster.report(guest, state="measuring", note=note)
                partner.connect()
                self._access.wait_until_idle(self._idle_wait_s)
                self._measure_link(partner)
                alone = alone or self._access.time_passes(self._decode_tokens, self._threads)
                costs = self._build_cost_model(partner, alone)
                self._check_prediction(costs)
                candidates[partner] = costs
            system.trim_heap()  # the probes leave freed buffers behind
        return candidates

    def _measure_link(self, partner: Partner) -> None:
        self._access.call(lambda target: partner.measure_link())
        round_trip_ms = round(1000 * partner.link.round_trip_s, 3)
        self._roster.report(partner.guest, round_trip_ms=round_trip_ms, mbit_per_s=round(partner.link.mbit_per_s))

    def _build_cost_model(self, partner: Partner, alone: probes.PassTimes) -> sizing.CostModel:
        guest_speed = self._corrected_speeds.get(partner.guest.key)
        if guest_speed is None:
            host_weights_per_s = self._access.call(lambda target: probes.measure_speed(self._threads))
            guest_speed = partner.offer.weights_per_s / host_weights_per_s
        self._roster.report(partner.guest, speed=round(guest_speed, 2))
        footprint = self._engine.footprint()
        kv_bytes = self._model.max_context * footprint.position_bytes + self._model.slots * footprint.slot_bytes
        model_bytes = footprint.weight_bytes + kv_bytes
        config = self._engine.source.config
        self._engine.source.close()  # the footprint has read a GGUF's large header again
        return sizing.CostModel(
            alone=alone,
            link=partner.link,
            guest_speed=guest_speed,
            guest_parts=partner.choose_parts(guest_speed, model_bytes, host_bytes=model_bytes),
            model_bytes=model_bytes,
            layers=config.layers,
            bytes_per_token=compact_bytes_per_token(config),
            decode_tokens=self._decode_tokens,
        )

    def _check_prediction(self, costs: sizing.CostModel) -> None:
        """Raise DeclinedError unless the split is predicted to pay, or is forced."""
        predicted = costs.predict()
        if not (predicted.pays or self._is_forced):
            reason = f"with {costs.link}, splitting the model would give {predicted}: {costs.suggest_remedy()}"
            raise HopelessError(reason) if predicted.decode < HOPELESS_GAIN else DeclinedError(reason)

    def _split_with(self, partner: Partner, costs: sizing.CostModel) -> None:
        """Make the partner the rank. An earlier rank keeps computing until this one has the weights."""
        name = partner.name
        guest = partner.guest

        def on_progress(amount: str) -> None:
            self._roster.report(guest, state="fetching", note=f"{name} is fetching the model: {amount}")
            self._watch_split()

        share = costs.guest_parts / SHARE_PARTS
        logger.info("%s is getting the model, over a link with %s", name, costs.link)
        group = partner.form_group(costs.guest_parts, on_progress)
        self._roster.report(guest, state="loading", note=f"{name} is loading its share of the model", share=share)
        self._access.wait_until_idle(self._idle_wait_s)
        group.check()
        try:
            live_gain = self._access.split_target(group)
        finally:  # even a load that fails has dropped the earlier rank's target
            if self._split:
                self._put_on_standby(self._split.partner, partner)
        self._split = _Split(partner, group, costs, live_gain)

        self._check_balance(partner, costs)
        self._check_gain(self._split)
        self._report_split(self._split)
        message = "%s computes %.0f%% of the model; as a rank, it can read and change the texts"
        logger.info(message, name, 100 * share, extra=logs.event("compute_started", guest=name))
        if self._is_forced:
            self._roster.reset_backoff(guest)

    def _check_balance(self, partner: Partner, costs: sizing.CostModel) -> None:
        """Raise UnbalancedError if real passes show that another share would be clearly better."""
        if partner.guest.key in self._corrected_speeds:
            return
        imbalance = self._access.measure_imbalance(self._decode_tokens)
        if imbalance is None:
            return
        guest_speed = costs.guest_parts / (SHARE_PARTS - costs.guest_parts) / imbalance
        better_parts = partner.choose_parts(guest_speed, costs.model_bytes, host_bytes=costs.model_bytes)
        if better_parts != costs.guest_parts:
            self._corrected_speeds[partner.guest.key] = guest_speed
            raise UnbalancedError(f"its share is being changed to {better_parts / SHARE_PARTS:.0%}, to suit its speed")

    # Watching the rank.

    def _watch_split(self) -> None:
        """Keep the rank's status up to date, and dismiss the rank if it is lost or no longer pays."""
        split = self._split
        if split is None:
            return
        with self._dismissing_on_error(split.partner.guest):
            split.group.check()
            if time.monotonic() >= split.recheck_at_s and not self._is_forced:
                self._roster.reset_backoff(split.partner.guest)
                self._access.wait_until_idle(self._idle_wait_s)
                self._check_gain(split)
            can_wait = self._access.is_busy and time.monotonic() < split.report_at_s
            if split.group.step != split.reported_step and not can_wait:
                self._report_split(split)

    def _check_gain(self, split: _Split) -> None:
        """Time the group's passes. Raises DeclinedError if no attempt shows a gain."""
        for pause_s in RETIMING_PAUSES_S:
            split.group.heartbeats.ended.wait(pause_s)
            times = self._access.time_passes(self._decode_tokens, self._threads, split.group)
            split.group.check()  # otherwise the fallback may have been timed
            alone = split.costs.alone.at_speed_of(times)
            gain = sizing.Gain.of(alone, times)
            if gain.pays or self._is_forced:
                break
        else:
            raise DeclinedError(f"the split model's passes had only {gain}: a faster link or idle machines would help")
        system.trim_heap()  # the probes and the transfer leave freed buffers behind
        split.live_gain.whole_over_share = alone.decode_s / (times.decode_s - times.decode_exchange_s)
        split.recheck_at_s = time.monotonic() + RECHECK_INTERVAL_S
        figures = {"decode_gain": round(gain.decode, 2), "prefill_gain": round(gain.prefill, 2)}
        self._roster.report(split.partner.guest, **figures)

    def _report_split(self, split: _Split) -> None:
        partner = split.partner
        figures: dict[str, object] = {"exchange_seconds": self._access.gather_exchange_times()}
        split.reported_step = split.group.step
        split.report_at_s = time.monotonic() + BUSY_REPORT_INTERVAL_S
        if prefill_gain := split.live_gain.estimate_prefill_gain():
            figures["prefill_gain"] = prefill_gain

        chat_gain = split.live_gain.estimate_chat_gain()
        note = f"{partner.name} computes {split.costs.guest_parts / SHARE_PARTS:.0%} of the model"
        if chat_gain is None:
            note += ", and the first answers will show the gain"
        else:
            note += f", which makes answers an estimated {chat_gain:.2f} times as fast"
            if not split.has_logged_gain:
                logger.info("%s", note)
                split.has_logged_gain = True
        self._roster.report(partner.guest, state="computing", note=note, chat_gain=chat_gain, **figures)

    # Dismissing a guest.

    def _put_on_standby(self, partner: Partner, chosen: Partner) -> None:
        reason = f"the model is split with only one machine, and {chosen.name} is about as fast or faster"
        self._dismiss(partner.guest, StandbyError(reason))

    @contextmanager
    def _dismissing_on_error(self, guest: GuestState) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self._stop.is_set():
                return
            if not isinstance(error, UserError | GroupBrokenError | OSError):
                logger.exception("computing with %s has failed", guest.name)
            self._dismiss(guest, error)

    def _dismiss(self, guest: GuestState, error: Exception) -> None:
        """End the negotiation or the group, and say why on both machines."""
        partner = self._partners.pop(guest.key, None)
        if partner:
            partner.close(str(error))
        # A machine that keeps coming and going must not pause the server each time, unless the user has asked for that.
        has_paused_server = partner is not None and partner.is_connected
        self._roster.dismiss(guest, error, retries_new_link=self._is_forced or not has_paused_server)
        if self._split and self._split.partner is partner:
            self._split = None
            with suppress(UserError):  # the server is stopping
                self._access.drop_lost_target()
