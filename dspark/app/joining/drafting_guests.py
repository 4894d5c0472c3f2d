"""Presents a host's guests to the verifier, which chooses the machine that drafts."""

from __future__ import annotations

from functools import cache

from dspark.pairing.host import GuestState, Host
from dspark_proto.join.messages import COMPUTE, DRAFTS, Phase, Status
from dspark_spark.drafting.choice.machines import PairedMachine
from dspark_spark.drafting.leases import WorkerStatus


class DraftingGuests:
    """A callable that returns the status of each guest, and its worker's endpoint once that is ready.

    Only one thread may call it at a time.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        # Each call of `endpoint_for` opens a new listening socket, and a guest needs only one.
        self._endpoint_for = cache(host.endpoint_for)

    def __call__(self) -> list[PairedMachine]:
        return [self._describe_guest(guest) for guest in self._host.guests]

    def _describe_guest(self, guest: GuestState) -> PairedMachine:
        if guest.address is None:
            because = f", because {guest.disconnect_reason}" if guest.disconnect_reason else ""
            return PairedMachine(WorkerStatus(guest.name, "away", 0, None, note=f"It is away{because}."))

        task = self._host.task
        has_current_task = task is not None and guest.status.task == task.number
        phase: Phase = guest.status.phase if has_current_task else "idle"
        note = _describe_phase(phase, guest.status)
        round_trip_ms = None if guest.round_trip_ms is None else round(guest.round_trip_ms, 2)
        error = guest.status.reason if phase == "failed" else None
        status = WorkerStatus(guest.name, "connecting", 0, error, note=note, round_trip_ms=round_trip_ms)
        endpoint = self._endpoint_for(guest.key, DRAFTS) if phase == "ready" else None
        return PairedMachine(status, endpoint, joined_for_speed=COMPUTE in guest.services)


def _describe_phase(phase: Phase, status: Status) -> str:
    """Return a sentence that tells the user why a connected guest is not drafting yet."""
    if phase == "idle":
        return "It has joined, and has not begun to draft."
    if phase == "fetching":
        return f"It is fetching its drafter: {status.done / 1e6:.0f} of {status.total / 1e6:.0f} MB."
    if phase == "failed":
        return f"It cannot draft: {status.reason.rstrip('.')}."
    return "It is loading its drafter."
