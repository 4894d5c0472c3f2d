"""Limits how often the router resends a request whose replica is lost, since the request itself may crash replicas.

Only a crash while the request was running is evidence against it. A request survives `MAX_CRASHES` such crashes, but
never two without a token in between. Other losses have a limit too, which is reset by every token, because a replica
may crash before it has told the router that the request is running.
"""

from collections import Counter
from enum import Enum, auto

MAX_CRASHES = 2
"""The number of crashes while a request ran, after which it is still sent to another replica."""


class LossKind(Enum):
    """How a request has lost a replica."""

    WHILE_RUNNING = auto()
    """The replica has crashed or frozen while it prepared or computed the request."""
    WHILE_WAITING = auto()
    """The replica has crashed or frozen before the request reached its engine, or while it was in the queue."""
    PLANNED = auto()
    """The replica has given the request up on purpose, for example because it shuts down."""


MAX_LOSSES_WITHOUT_TOKEN = {LossKind.WHILE_RUNNING: 1, LossKind.WHILE_WAITING: 3, LossKind.PLANNED: 32}
"""How many losses of each kind a request survives between two tokens. The limit for planned losses only ends a loop."""


class LossGuard:
    """The losses of one request. `delta_count` is always the number of token chunks that its client has got."""

    def __init__(self) -> None:
        self._crash_count = 0
        self._delta_count_at_last_loss = 0
        self._losses_since_token: Counter[LossKind] = Counter()

    @property
    def has_crashed(self) -> bool:
        """Whether a replica was lost while the request ran. One without any token cannot survive that twice."""
        return self._crash_count > 0

    def would_allow(self, loss: LossKind, delta_count: int) -> bool:
        """Return whether the request could be sent to another replica after this further loss."""
        counts = self._count_since_token(delta_count) + Counter([loss])
        if loss is LossKind.WHILE_RUNNING and self._crash_count >= MAX_CRASHES:
            return False
        return all(count <= MAX_LOSSES_WITHOUT_TOKEN[kind] for kind, count in counts.items())

    def count(self, loss: LossKind, delta_count: int) -> bool:
        """Count a loss, and return whether the request may be sent to another replica."""
        is_allowed = self.would_allow(loss, delta_count)
        self._losses_since_token = self._count_since_token(delta_count) + Counter([loss])
        self._delta_count_at_last_loss = delta_count
        if loss is LossKind.WHILE_RUNNING:
            self._crash_count += 1
        return is_allowed

    def _count_since_token(self, delta_count: int) -> Counter[LossKind]:
        return self._losses_since_token if delta_count == self._delta_count_at_last_loss else Counter()
