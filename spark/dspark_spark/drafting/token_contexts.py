"""The contexts for a drafter that reads no taps. They are the requests' tokens, so nothing is stored or lost.

Of the intervals that `kept_contexts` draws, such a context has no opening and no missed positions.
"""

from collections.abc import Hashable

from dspark.models.segments import Taps
from dspark_proto import prefix_digest
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.scopes import Scopes


class TokenContexts:
    """Tracks token-only contexts.

    `worker_limit` is the longest context that a worker takes for a request, or None for no limit. A link ignores it for
    a worker that takes texts of any length.
    """

    def __init__(self, worker_limit: int | None = None) -> None:
        self._worker_limit = worker_limit
        self._scope = Scopes()

    def begin(self, lease: DraftLease, computed: int, salt: Hashable) -> None:
        lease.scope = lease.start_digest = lease.digest = self._scope(salt)
        lease.start = lease.known = lease.text_start
        self._apply_worker_limit(lease)
        lease.restart = False  # no worker has it yet

    def extend(self, lease: DraftLease, *taps: Taps) -> None:
        """Extend the context to all tokens but the last, whatever the engine has computed of them."""
        end = max(lease.text_start, len(lease.tokens) - 1)
        lease.digest = prefix_digest(lease.tokens[lease.known : end], lease.digest)
        lease.known = end
        self._apply_worker_limit(lease)

    def is_needed(self, lease: DraftLease) -> bool:
        return True

    def _apply_worker_limit(self, lease: DraftLease) -> None:
        tokens = lease.tokens
        if self._worker_limit is not None and len(tokens) - lease.start > self._worker_limit:
            # Move by half the limit, since the worker has to prefill the remaining tokens again after every move.
            start = len(tokens) - self._worker_limit // 2
            lease.start_digest = prefix_digest(tokens[lease.start : start], lease.start_digest)
            lease.start = start
            lease.restart = True
            if lease.known < start:
                lease.known = start
                lease.digest = lease.start_digest

    def end(self, lease: DraftLease) -> None:
        """Do nothing, since nothing was stored."""
