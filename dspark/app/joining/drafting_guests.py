"""A host's guests as the verifier's choice sees them: a row for each, and an endpoint once it can draft."""

from __future__ import annotations

from functools import cache

from dspark.pairing.host import GuestState, Host
from dspark_proto.join.messages import DRAFTS
from dspark_spark.drafting.choice.machines import Joined
from dspark_spark.drafting.leases import WorkerStatus


class DraftingGuests:
    """Called from one thread at a time."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._endpoint_for = cache(host.endpoint_for)

    def __call__(self) -> list[Joined]:
        return [self._joined(guest) for guest in self._host.guests]

    def _joined(self, guest: GuestState) -> Joined:
        if guest.address is None:
            why = f", because {guest.trouble}" if guest.trouble else ""
            return Joined(WorkerStatus(guest.name, "away", 0, None, note=f"It is away{why}."))
        task = self._host.task
        phase = guest.status.phase if task is not None and guest.status.task == task.number else "idle"
        note = _note(guest, phase)
        round_trip_ms = guest.round_trip_ms and round(guest.round_trip_ms, 2)
        error = guest.status.reason if phase == "failed" else None
        row = WorkerStatus(guest.name, "connecting", 0, error, note=note, round_trip_ms=round_trip_ms)
        return Joined(row, self._endpoint_for(guest.key, DRAFTS) if phase == "ready" else None)


def _note(guest: GuestState, phase: str) -> str:
    status = guest.status
    if phase == "fetching":
        return f"It is fetching its drafter: {status.done / 1e6:.0f} of {status.total / 1e6:.0f} MB."
    if phase == "failed":
        return f"It cannot draft: {status.reason.rstrip('.')}."
    return "It has joined, and has not begun to draft." if phase == "idle" else "It is loading its drafter."
