"""The contexts for a drafter that reads no taps. They are the requests' tokens, so nothing is stored or lost."""

from __future__ import annotations

from collections.abc import Hashable

from dspark.models.segments import Taps
from dspark_proto import prefix_digest
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.scopes import Scopes


class TokenContexts:
    """Tracks token-only contexts.

    `window` is the longest context that a worker takes for a request, or None for no limit. A link ignores it for a
    worker that takes texts of any length.
    """

    def __init__(self, window: int | None = None) -> None:
        self._window = window
        self._scope = Scopes()

    def begin(self, lease: DraftLease, computed: int, salt: Hashable) -> None:
        lease.scope = lease.start_digest = lease.digest = self._scope(salt)
        lease.start = lease.known = lease.text_start
        self._move_window(lease)
        lease.restart = False  # no worker has it yet

    def extend(self, lease: DraftLease, *taps: Taps) -> None:
        """The context is all tokens but the last, whatever the engine has computed of them."""
        end = max(lease.text_start, len(lease.tokens) - 1)
        lease.digest = prefix_digest(lease.tokens[lease.known : end], lease.digest)
        lease.known = end
        self._move_window(lease)

    def is_needed(self, lease: DraftLease) -> bool:
        return True

    def _move_window(self, lease: DraftLease) -> None:
        tokens = lease.tokens
        if self._window is not None and len(tokens) - lease.start > self._window:
            start = len(tokens) - self._window // 2  # by half its length, since the worker takes the rest in again
            lease.start_digest = prefix_digest(tokens[lease.start : start], lease.start_digest)
            lease.start = start
            lease.restart = True
            if lease.known < start:
                lease.known, lease.digest = start, lease.start_digest

    def end(self, lease: DraftLease) -> None:
        """Nothing was kept."""
