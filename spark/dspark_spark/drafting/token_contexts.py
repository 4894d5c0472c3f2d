"""Tracks the context of each request for a drafter that reads only tokens, such as a draft model.

This is the counterpart of `KeptContexts`, which stores taps. A request's context is its tokens from `lease.start` to
`lease.context_end`. Only those bounds and their hashes change.
"""

from collections.abc import Hashable

from dspark.models.segments import Taps
from dspark_proto import prefix_digest
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.scopes import Scopes


class TokenContexts:
    """Tracks token-only contexts. `worker_limit` is the longest context that a worker accepts, or None for no limit.

    A link ignores that limit for a worker that takes texts of any length.
    """

    def __init__(self, worker_limit: int | None = None) -> None:
        self._worker_limit = worker_limit
        self._make_scope = Scopes()

    def begin(self, lease: DraftLease, computed: int, salt: Hashable) -> None:
        """Start an empty context. `computed` is ignored, since the engine's prefix cache hides no tokens."""
        lease.scope = lease.start_digest = lease.digest = self._make_scope(salt)
        lease.start = lease.context_end = lease.text_start
        self._apply_worker_limit(lease)
        lease.needs_restart = False  # no worker has it yet

    def extend(self, lease: DraftLease, *taps: Taps) -> None:
        """Extend the context to all tokens but the last, whatever the engine has computed of them."""
        end = max(lease.text_start, len(lease.tokens) - 1)
        lease.digest = prefix_digest(lease.tokens[lease.context_end : end], lease.digest)
        lease.context_end = end
        self._apply_worker_limit(lease)

    def is_needed(self, lease: DraftLease) -> bool:
        """Return True, because the worker has use for a context of tokens from its first position on."""
        return True

    def _apply_worker_limit(self, lease: DraftLease) -> None:
        tokens = lease.tokens
        if self._worker_limit is not None and len(tokens) - lease.start > self._worker_limit:
            # Move by half the limit, since the worker has to prefill the remaining tokens again after every move.
            start = len(tokens) - self._worker_limit // 2
            lease.start_digest = prefix_digest(tokens[lease.start : start], lease.start_digest)
            lease.start = start
            lease.needs_restart = True
            if lease.context_end < start:
                lease.context_end = start
                lease.digest = lease.start_digest

    def end(self, lease: DraftLease) -> None:
        """Do nothing, since nothing was stored."""
