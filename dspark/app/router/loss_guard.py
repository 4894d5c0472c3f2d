"""The guard against deadly requests, which end every replica that runs them.

Only a crash while the request ran is evidence against it. A request may have `MAX_CRASHES` of those, but never two
without a token in between.

The router can be wrong about the other losses, since a replica may crash before its notice that the request runs has
left. So these have a limit too, which starts anew with every token.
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
    """The replica has handed the request back."""


MAX_LOSSES_WITHOUT_TOKEN = {LossKind.WHILE_RUNNING: 1, LossKind.WHILE_WAITING: 3, LossKind.PLANNED: 32}
"""How many losses of each kind a request survives between two tokens. The limit for planned losses only ends a loop."""


class LossGuard:
    """The losses of one request. `delta_count` is always the number of deltas that its client has got so far."""

    def __init__(self) -> None:
        self._crash_count = 0
        self._delta_count = 0
        self._since_token: Counter[LossKind] = Counter()

    def would_allow(self, loss: LossKind, delta_count: int) -> bool:
        """Return whether the request could be sent to another replica after this further loss."""
        counts = self._count_since_token(delta_count) + Counter([loss])
        if loss is LossKind.WHILE_RUNNING and self._crash_count >= MAX_CRASHES:
            return False
        return all(count <= MAX_LOSSES_WITHOUT_TOKEN[kind] for kind, count in counts.items())

    def count(self, loss: LossKind, delta_count: int) -> bool:
        """Count a loss, and return whether the request may be sent to another replica."""
        is_allowed = self.would_allow(loss, delta_count)
        self._since_token = self._count_since_token(delta_count) + Counter([loss])
        self._delta_count = delta_count
        if loss is LossKind.WHILE_RUNNING:
            self._crash_count += 1
        return is_allowed

    def _count_since_token(self, delta_count: int) -> Counter[LossKind]:
        return self._since_token if delta_count == self._delta_count else Counter()
