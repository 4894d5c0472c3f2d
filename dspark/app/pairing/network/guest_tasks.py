"""Decides which task each guest of a server gets, and sends it.

A *task* lists a drafter's files and worker options. A guest that must not draft gets an empty task with the reason.
"""

import math
from collections.abc import Mapping

from dspark.app.pairing.network.link import PairedLink
from dspark_proto.join.fields import sanitize_text
from dspark_proto.join.messages import Unused
from dspark_proto.join.task import Task


class GuestTasks:
    """The task for all guests and the exceptions, by public key. Only the links' thread may call the methods."""

    def __init__(self, links: Mapping[bytes, PairedLink]) -> None:
        self.common: Task | None = None
        self.size_limits: dict[bytes, tuple[float, str]] = {}
        """The most bytes that a guest's task may have, with the reason."""
        self._links = links
        self._exclusion_reasons: dict[bytes, str | None] = {}

    def set_common(self, task: Task) -> None:
        self.common = task
        for key in self._links:
            self.send(key)

    def exclude(self, key: bytes, reason: str | None) -> None:
        """Exclude a guest from drafting for this `reason`. None ends the exclusion."""
        self._exclusion_reasons[key] = reason
        self.send(key)

    def tell_unused(self, key: bytes, reason: str) -> None:
        """Tell a connected guest why the verifier does not use its worker."""
        if key in self._links:
            self._links[key].session.tell(Unused(reason=sanitize_text(reason)))

    def send(self, key: bytes) -> None:
        """Send a guest its task, if there is one and the guest is connected."""
        task = self.common
        if task is None or key not in self._links:
            return
        reason = self._exclusion_reasons.get(key)
        max_bytes, limit_reason = self.size_limits.get(key, (math.inf, ""))
        if not reason and task.size > max_bytes:
            reason = limit_reason
        if reason:
            task = Task(number=0, target=task.target, reason=reason).numbered()
        self._links[key].session.tell(task)
