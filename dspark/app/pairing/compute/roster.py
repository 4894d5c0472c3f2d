"""Keeps and publishes the status of each guest that offers to compute a part of the target."""

import logging
from collections.abc import Sequence
from copy import replace
from dataclasses import asdict
from typing import Any

from dspark.app.pairing.compute.status import FACTS_KEY, LAYOUT_FIELDS, ComputeStatus
from dspark.app.pairing.compute.steps import DismissStep
from dspark.app.pairing.network.host import GuestState
from dspark.process.output import logs
from dspark_proto.join.messages import COMPUTE

logger = logging.getLogger(__name__)


class GuestRoster:
    """The guests' statuses, copied into the dict `facts` that /ready and /version show. It is not thread-safe."""

    def __init__(self, facts: dict[str, object]) -> None:
        self._facts = facts
        self._statuses: dict[bytes, ComputeStatus] = {}

    def publish_in(self, facts: dict[str, object]) -> None:
        """Publish the statuses in `facts` from now on."""
        self._facts = facts
        self._publish()

    def forget_absent(self, paired: Sequence[GuestState]) -> None:
        """Drop the statuses of guests that are no longer paired, or that have disconnected while on standby."""
        is_offering = {guest.key: COMPUTE in guest.services for guest in paired}
        for key, status in list(self._statuses.items()):
            if key not in is_offering or (status.state == "standby" and not is_offering[key]):
                del self._statuses[key]
                self._publish()

    def report(self, guest: GuestState, **changes: Any) -> None:
        """Change some fields of a guest's status."""
        previous = self._statuses.get(guest.key) or ComputeStatus(guest.name, state="measuring", note="")
        self._statuses[guest.key] = replace(previous, **changes)
        self._publish()

    def report_dismissal(self, guest: GuestState, dismissal: DismissStep) -> None:
        """Say why a guest does not compute, in its status and in the log."""
        note = f"{guest.name} does not compute, because {dismissal.reason}"
        self.report(guest, state=dismissal.state, note=note, **dict.fromkeys(LAYOUT_FIELDS))
        level = logging.INFO
        if dismissal.is_news and dismissal.state != "standby":
            level = logging.WARNING
        elif dismissal.state == "declined":  # a repeated refusal
            level = logging.DEBUG
        logger.log(level, "%s", note, extra=logs.event(f"compute_{dismissal.state}", guest=guest.name))

    def _publish(self) -> None:
        # Computing guests come first, for scripts that read only the first entry.
        statuses = sorted(self._statuses.values(), key=lambda status: status.state != "computing")
        self._facts[FACTS_KEY] = [asdict(status) for status in statuses]
