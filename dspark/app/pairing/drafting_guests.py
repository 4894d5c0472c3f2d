"""Presents a server's paired machines as draft workers to the verifier, which chooses the machine that drafts.

A guest gets a *task*, the drafter's files and options, and reports its *phase*, such as "ready". If the verifier does
not use a guest's worker, its reason (the *verdict*) is sent to that guest, which prints it.
"""

import logging
from functools import cache, partial

from dspark.app.pairing.network.host import GuestState, PairingHost
from dspark.process.output import logs
from dspark.startup.pair import ModelPair
from dspark_proto.join.messages import COMPUTE, DRAFTS, Phase, Status
from dspark_spark.drafting.choice.machines import DraftingMachine
from dspark_spark.drafting.leases import WorkerStatus

logger = logging.getLogger(__name__)

_COMPANION_REMEDY = " (name another drafter with --drafter)"
"""The advice if the drafter is a *companion*: a GGUF that is published with the target, and chosen by default."""


class DraftingGuests:
    """A callable that returns the status of each guest, and its worker's endpoint once that is ready.

    It is not thread-safe.
    """

    def __init__(self, host: PairingHost, pair: ModelPair) -> None:
        self._host = host
        self._keys_told_unused: set[bytes] = set()
        self._logged_failures: dict[bytes, str] = {}
        self._has_companion = pair.companion_method is not None
        # Each call of `endpoint_for` opens a new listening socket, and a guest needs only a single socket.
        self._endpoint_for = cache(host.endpoint_for)

    def __call__(self) -> list[DraftingMachine]:
        return [self._describe_guest(guest) for guest in self._host.guests]

    def _describe_guest(self, guest: GuestState) -> DraftingMachine:
        if guest.address is None:
            self._keys_told_unused.discard(guest.key)
            because = f", because {guest.disconnect_reason}" if guest.disconnect_reason else ""
            return DraftingMachine(WorkerStatus(guest.name, "away", 0, None, note=f"It is away{because}."))

        task = self._host.task
        has_current_task = task is not None and guest.status.task == task.number
        phase: Phase = guest.status.phase if has_current_task else "idle"
        note = _describe_phase(phase, guest.status)
        round_trip_ms = None if guest.round_trip_ms is None else round(guest.round_trip_ms, 2)
        error = guest.status.reason if phase == "failed" else None
        if error is not None:
            self._log_failure(guest, error)
        status = WorkerStatus(guest.name, "connecting", 0, error, note=note, round_trip_ms=round_trip_ms)
        endpoint = self._endpoint_for(guest.key, DRAFTS) if phase == "ready" else None
        # Without an endpoint, any verdict would be about an earlier worker, and would hide the guest's real problem.
        on_verdict = partial(self._send_verdict, guest) if endpoint else None
        return DraftingMachine(status, endpoint, joined_for_speed=COMPUTE in guest.services, on_verdict=on_verdict)

    def _log_failure(self, guest: GuestState, reason: str) -> None:
        """Say why a guest cannot draft, but not again for each of its retries."""
        if self._logged_failures.get(guest.key) == reason:
            return
        self._logged_failures[guest.key] = reason
        remedy = _COMPANION_REMEDY if self._has_companion else ""
        extra = logs.event("guest_failed", guest=guest.name)
        logger.warning("%s cannot draft: %s%s", guest.name, reason, remedy, extra=extra)

    def _send_verdict(self, guest: GuestState, rejection_reason: str | None) -> None:
        if rejection_reason and guest.key not in self._keys_told_unused:
            self._keys_told_unused.add(guest.key)
            self._host.tell_unused(guest.key, rejection_reason)
        elif not rejection_reason and guest.key in self._keys_told_unused:
            self._keys_told_unused.remove(guest.key)
            self._host.tell_unused(guest.key, reason="")  # the worker is used again


def _describe_phase(phase: Phase, status: Status) -> str:
    """Return a sentence that tells the user why a connected guest is not drafting yet."""
    if phase == "idle":
        return "It has joined, and has not begun to draft."
    if phase == "fetching":
        return f"It is fetching its drafter: {status.done / 1e6:.0f} of {status.total / 1e6:.0f} MB."
    if phase == "failed":
        return f"It cannot draft: {status.reason.rstrip('.')}."
    return "It is loading its drafter."
