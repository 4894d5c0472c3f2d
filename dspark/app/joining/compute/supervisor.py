"""Splits a running server's target with a guest whenever that is faster, and goes on alone when the guest is lost.

Invariants:

- No weights move before the link and both machines have been measured, and the cost model predicts a gain.
- The real passes are timed before and after splitting, and again every few minutes. A split that is slower is undone.
- The server answers while the guest downloads. Requests wait only while passes are timed and while a target loads.
- Whatever ends the group, the engine's fallback loads the whole target, and running requests continue.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import asdict, dataclass, replace
from typing import Any, TypeVar

from dspark import system
from dspark.app.joining.compute import probes, sizing
from dspark.app.joining.compute.control import SHARE_PARTS
from dspark.app.joining.compute.partner import Guests, Partner, find_obstacle
from dspark.app.joining.compute.status import FACTS_KEY, ComputeStatus
from dspark.app.serving.verifier_setup import Verifier
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.shares import compact_bytes_per_token
from dspark.models.segments import Target
from dspark.pairing.host import GuestState
from dspark.parallel.group import RankGroup
from dspark.process import logs
from dspark_spark.build import Spark

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
IDLE_WAIT_S = 30.0
"""The time for which splitting waits for running requests to end, since it makes them prefill their text again."""
RECHECK_INTERVAL_S = 300.0
RETIMING_PAUSES_S = (0.0, 3.0, 10.0)
"""The pause before each attempt to see a gain. A machine may be busy for a moment, such as after its download."""
MIN_RETRY_S = 2.0
MAX_RETRY_S = 3600.0
DECLINED_RETRY_S = 600.0
HOPELESS_GAIN = 0.6
"""The predicted gain in decoding below which a refusal is not put down to noise."""
_STOPPED = "the server has stopped"

Result = TypeVar("Result")


class DeclinedError(UserError):
    """Splitting the target with this guest does not pay."""


class HopelessError(DeclinedError):
    """Splitting is so far from paying that measuring the same link again would only interrupt the guest's drafts."""


@dataclass(slots=True)
class _Backoff:
    """The time before which a guest is not tried again. Each attempt pauses the server, so the waits grow."""

    wait_s: float = 0.0
    until_s: float = 0.0
    declined_address: str | None = None
    """The address at which the guest was declined. A new link may be faster, and so ends the wait."""


class ComputeSupervisor:
    """The thread that looks for a partner for `spark`. With `is_forced`, it splits the target even at a loss."""

    def __init__(self, guests: Guests, verifier: Verifier, spark: Spark, *, is_forced: bool) -> None:
        model = verifier.model
        self._guests = guests
        self._model = model
        self._engine = model.pair.engine
        self._spark = spark
        self._is_forced = is_forced
        self._drafts_locally = verifier.drafts_locally
        self._decode_tokens = probes.VERIFIED_TOKENS if model.pair.drafter else 1
        self._backoffs: dict[bytes, _Backoff] = {}
        self._statuses: dict[str, ComputeStatus] = {}
        self._partner: Partner | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="compute", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stop.set()
        if partner := self._partner:
            partner.stop(_STOPPED)
        self._thread.join(timeout=2.0)  # it may be hashing a large file

    def _run(self) -> None:
        while not self._stop.wait(POLL_INTERVAL_S):
            willing = self._guests.list_willing()
            self._forget_departed(willing)
            now_s = time.monotonic()
            due = [guest for guest in willing if self._backoffs.setdefault(guest.key, _Backoff()).until_s <= now_s]
            if due:
                self._try_guest(due[0])

    def _forget_departed(self, willing: list[GuestState]) -> None:
        addresses = {guest.key: guest.address for guest in willing}
        for key, backoff in list(self._backoffs.items()):
            if backoff.declined_address not in (None, addresses.get(key)):
                del self._backoffs[key]
        for name in self._statuses.keys() - {guest.name for guest in self._guests.host.guests}:
            del self._statuses[name]
            self._publish_statuses()

    def _try_guest(self, guest: GuestState) -> None:
        """Compute with the guest for as long as possible. Then report why that has ended, and schedule a retry."""
        started_s = time.monotonic()
        backoff = self._backoffs[guest.key]
        try:
            with Partner(self._guests, guest, self._engine, stops_drafting=self._drafts_locally) as self._partner:
                self._compute_with(self._partner)
        except Exception as error:
            if self._stop.is_set():
                return
            if not isinstance(error, UserError | GroupBrokenError | OSError):
                logger.exception("computing with %s has failed", guest.name)
            reason = str(error)  # a kept traceback would keep the weights
            is_declined = isinstance(error, DeclinedError)
            is_hopeless = isinstance(error, HopelessError)
        self._partner = None

        role = "only drafts" if is_declined and self._model.pair.drafter else "does not compute"
        note = f"{guest.name} {role}, because {reason}"
        state = "declined" if is_declined else "lost"
        self._report(guest.name, state=state, note=note, share=None, decode_gain=None, prefill_gain=None)
        if not (is_declined and backoff.declined_address):
            logger.warning("%s", note, extra=logs.event(f"compute_{state}", guest=guest.name))

        was_stable = time.monotonic() - started_s > RECHECK_INTERVAL_S
        grown_s = 0.0 if was_stable or self._is_forced else min(4 * backoff.wait_s, MAX_RETRY_S)
        backoff.wait_s = max(grown_s, DECLINED_RETRY_S if is_declined else MIN_RETRY_S)
        backoff.until_s = math.inf if is_hopeless else time.monotonic() + backoff.wait_s
        backoff.declined_address = guest.address if is_declined else None

    def _compute_with(self, partner: Partner) -> None:
        """Measure, split the target, and watch the group. This ends only by raising."""
        name = partner.name
        if obstacle := find_obstacle(self._engine):
            raise HopelessError(obstacle)
        self._report(name, state="measuring", note=f"{name} offers to compute, and is being measured")
        costs = self._measure(partner)
        predicted = costs.predict()
        if not (predicted.pays or self._is_forced):
            reason = f"with {partner.link}, splitting the model would give {predicted}: {costs.suggest_remedy()}"
            raise HopelessError(reason) if predicted.decode < HOPELESS_GAIN else DeclinedError(reason)

        def on_progress(amount: str) -> None:
            self._report(name, state="fetching", note=f"{name} is fetching the model: {amount}")

        share = costs.guest_parts / SHARE_PARTS
        logger.info("%s is getting the model, which with %s should give %s", name, partner.link, predicted)
        group = partner.form_group(costs.guest_parts, on_progress)
        self._report(name, state="loading", note=f"{name} is loading its share of the model", share=share)
        self._wait_until_idle()
        group.check()
        runner = self._spark.engine
        runner.fallback = lambda: self._spark.load_target(None)
        self._await(runner.replace_target(lambda: self._spark.load_target(group)))

        self._check_gain(name, group, costs)
        system.trim_heap()  # the probes and the transfer leave freed buffers behind
        extra = logs.event("compute_started", guest=name)
        logger.info("%s; as a rank, it can read and change the texts", self._statuses[name].note, extra=extra)
        while not group.heartbeats.ended.wait(RECHECK_INTERVAL_S):
            if not self._is_forced:
                self._wait_until_idle()
                self._check_gain(name, group, costs)
        group.check()

    def _measure(self, partner: Partner) -> sizing.CostModel:
        self._wait_until_idle()
        alone = self._time_passes()
        host_speed = self._call_in_engine(lambda target: probes.measure_speed(self._engine.options.threads or 1))
        partner.connect()
        self._call_in_engine(lambda target: partner.measure_link())
        guest_speed = partner.offer.weights_per_s / host_speed
        self._report(
            partner.name,
            speed=round(guest_speed, 2),
            round_trip_ms=round(1000 * partner.link.round_trip_s, 3),
            mbit_per_s=round(partner.link.mbit_per_s),
        )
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
            layers=config.layers,
            bytes_per_token=compact_bytes_per_token(config),
            decode_tokens=self._decode_tokens,
        )

    def _check_gain(self, name: str, group: RankGroup, costs: sizing.CostModel) -> None:
        """Time the group's passes, and report their gain. Raises DeclinedError if no attempt shows one."""
        for pause_s in RETIMING_PAUSES_S:
            group.heartbeats.ended.wait(pause_s)
            gain = sizing.Gain.of(costs.alone, self._time_passes())
            group.check()  # otherwise the fallback may have been timed
            if gain.pays or self._is_forced:
                break
        else:
            raise DeclinedError(f"the split model measured only {gain}: a faster link, or idle machines, would help")
        note = f"{name} computes {costs.guest_parts / SHARE_PARTS:.0%} of the model, for a measured {gain}"
        figures = {"decode_gain": round(gain.decode, 2), "prefill_gain": round(gain.prefill, 2)}
        self._report(name, state="computing", note=note, **figures)

    def _time_passes(self) -> probes.PassTimes:
        return self._call_in_engine(lambda target: probes.time_passes(target, self._decode_tokens))

    def _call_in_engine(self, function: Callable[[Target], Result]) -> Result:
        """Run `function` between two steps, so that it has the cores to itself."""
        return self._await(self._spark.engine.call_with_target(function))

    def _await(self, future: Future[Result]) -> Result:
        while not wait([future], POLL_INTERVAL_S).done:
            if self._stop.is_set():
                raise UserError(_STOPPED)
        return future.result()

    def _wait_until_idle(self) -> None:
        deadline_s = time.monotonic() + (0 if self._is_forced else IDLE_WAIT_S)
        while self._spark.engine.is_busy and time.monotonic() < deadline_s and not self._stop.is_set():
            time.sleep(POLL_INTERVAL_S)

    def _report(self, name: str, **changes: Any) -> None:
        previous = self._statuses.get(name) or ComputeStatus(name, "measuring", "")
        self._statuses[name] = replace(previous, **changes)
        self._publish_statuses()

    def _publish_statuses(self) -> None:
        self._spark.group_facts[FACTS_KEY] = [asdict(status) for status in self._statuses.values()]
