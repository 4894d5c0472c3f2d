"""The client with which an inference engine gets draft tokens from worker processes.

For each request, the engine calls:

1. `begin`, which returns a *lease*: the request's claim on a slot of a worker.
2. `context`, with the taps of its committed tokens.
3. `ask` and `collect` in each *round*, for a *proposal*: up to `depth` draft tokens after the anchor.
4. `end`.

A request's *acceptance mode* (`Lane`) is its rule for verifying drafts: *greedy* compares argmaxes, *ratio* is
rejection sampling, and *match* accepts a draft if it equals the target's own sample.

No call raises for a worker's fault: the request then has no proposal in that round. Only `collect` waits. The client is
not thread-safe, and its owner calls `link.pump()` in every step and while it is idle.
"""

from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

import numpy as np
from msgspec import Struct

from dspark.drafters.draft_window import positions_read, window_of
from dspark.models.segments import FINAL_NORM, Taps
from dspark.startup.speculative import ResolvedDrafter
from dspark_proto import Lane
from dspark_spark.drafting.images import limit_salt
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.leases import DraftLease, DraftRequest, DraftRound
from dspark_spark.drafting.reply_reader import ReplyReader, RoundProposals
from dspark_spark.drafting.source import DraftSource
from dspark_spark.drafting.tap_store import BLOCK, TapStore
from dspark_spark.drafting.token_contexts import TokenContexts

_NO_TAPS: Taps = np.empty((0, 0), np.uint16)


class Ask(NamedTuple):
    """A request for up to `depth` drafts after the lease's last token.

    `accepted` is the number of drafts of its last proposal that were committed, or None if it had none. `round` seeds
    the worker's draws, so it must grow from one ask to the next. It defaults to the anchor's position.
    """

    lease: DraftLease
    depth: int
    accepted: int | None = None
    round: int | None = None


class PendingRound(Struct):
    """A drafting round in flight. By slot, `asked` holds the requests sent, and `reasons` why others were not sent."""

    asked: dict[int, DraftRequest]
    reasons: dict[int, str]
    replies: DraftRound | None


class DraftClient:
    """The client through which an engine gets drafts from its workers.

    - `link` is the connection to one worker, or a pool of workers.
    - `store` holds the taps. It is None for a drafter without taps, and so is the attribute `taps`.
    - `window` is the longest context that a worker accepts.
    - `audit_rate` is the fraction of the worker's random draws that are repeated here to check them.
    - `skips_unread` stores no taps of the prompt positions that the drafter does not read.
    """

    def __init__(
        self,
        drafter: ResolvedDrafter,
        link: DraftSource,
        store: TapStore | None,
        *,
        window: int | None = None,
        audit_rate: float = 1.0,
        skips_unread: bool = False,
    ) -> None:
        self.drafter = drafter
        self.link = link
        # A draft model or an MTP head gets every token id, and may send fewer drafts than were asked for.
        self.reads_tokens = store is None or FINAL_NORM in drafter.config.target_layer_ids
        spec = drafter.config
        self.taps = None
        if store is not None:
            draft_window = window_of(spec, spec.draft_window) if spec.draft_window else None
            self.taps = KeptContexts(
                store,
                worker_limit=window,
                tail=spec.sliding_window,
                draft_window=draft_window,
                scoped=self.reads_tokens,
                skips_unread=skips_unread,
            )
        self._worker_caches_taps = self.reads_tokens and store is not None and positions_read(spec) is None
        self.contexts = self.taps or TokenContexts(window)
        self.reader = ReplyReader(link, drafter.config.vocab_size, audit_rate, fillers=self.reads_tokens)
        self.last_session = 0  # the protocol's id of the latest request
        self._deferred_taps: dict[int, list[bytes]] = {}
        self._held_back_slots: set[int] = set()

    def begin(
        self,
        slot: int,
        tokens: Sequence[int],
        *,
        lane: Lane = Lane.GREEDY,
        temperature: float = 0.0,
        seed: int = 0,
        computed: int = 0,
        salt: Hashable = None,
        owner: Hashable = None,
        held_back: bool = False,
        text_start: int = 0,
    ) -> DraftLease:
        """Start drafting for a request, or resume it after `end`.

        `slot` is any number that no other running request has. `tokens` holds the prompt, in a list to which the engine
        appends what it commits. `temperature` and the signed 64-bit `seed` apply to the worker's draws. `computed` is
        the number of positions that the engine took from its prefix cache.

        `salt` is whatever the taps depend on besides the tokens, such as a LoRA adapter. A worker shares a cached
        prefix only between requests with the same `salt` and `owner`. The taps that are stored here ignore `owner`.
        With `held_back`, the request is opened on a worker only when something is first sent for it.

        For a prompt with images, `salt` comes from `images.add_images_to_salt`. A drafter without taps reads `tokens`
        only from `text_start` on, so the caller can move the image tokens before that position to hide them.
        """
        self.last_session += 1
        # The match and greedy modes use only the drafted token, so their distributions have a single entry.
        support = self.drafter.support(temperature) if lane is Lane.RATIO else 1
        lease = DraftLease(slot, self.last_session, seed, lane, support, temperature, _NO_TAPS, tokens)
        lease.may_resume = self._worker_caches_taps
        if self.taps is None:
            lease.text_start = text_start
            self.contexts.begin(lease, computed, (limit_salt(salt, end=0), owner))
        else:
            self.taps.begin(lease, computed, salt, owner)
        self._held_back_slots.add(slot)
        if not held_back:
            self._assign_worker(lease)
        return lease

    def _assign_worker(self, lease: DraftLease) -> None:
        """Assign a held-back lease to a worker."""
        if lease.slot in self._held_back_slots:
            self._held_back_slots.remove(lease.slot)
            self.link.lease(lease)

    def is_held_back(self, lease: DraftLease) -> bool:
        return lease.slot in self._held_back_slots

    def depth_limit(self, lease: DraftLease) -> int:
        """Return the most drafts that may be asked for, or 0 while no worker is connected."""
        if lease.slot in self._held_back_slots:
            return self.drafter.depth if self.link.up else 0
        return self.link.depth_limit(lease)

    def context(self, lease: DraftLease, *taps: Taps, send: bool = False) -> None:
        """Add the taps of the next committed positions to the request's context. They are copied.

        They are sent with the next ask. With `send` they go at once, so that the worker prefills one chunk of a prompt
        while the engine computes the next.

        `taps` is one array with the layers side by side, or one array per layer. A drafter without taps needs none, and
        gets all tokens but the last.
        """
        self._flush_deferred(lease)
        self.contexts.extend(lease, *taps)
        if send:
            self.feed(lease)

    def feed(self, lease: DraftLease) -> None:
        """Send the context that the lease's worker lacks, as far as the worker's flow-control credit allows."""
        if self.contexts.is_needed(lease):
            self._assign_worker(lease)
            self.link.feed(lease)

    def defer_context(self, lease: DraftLease, taps: Taps) -> None:
        """Defer `context` for a step after which no ask is expected.

        This copies the taps twice, but is still cheaper for a small model, since the store runs once for several steps.
        """
        parts = self._deferred_taps.setdefault(lease.slot, [])
        parts.append(taps.tobytes())  # unlike `ndarray.copy`, this does not release the GIL to the HTTP thread
        if len(parts) == BLOCK:
            self._flush_deferred(lease)

    def supplied_taps_end(self, lease: DraftLease) -> int:
        """Return the position up to which taps were supplied, including deferred ones."""
        return lease.context_end + len(self._as_taps(self._deferred_taps.get(lease.slot, [])))

    def _flush_deferred(self, lease: DraftLease) -> None:
        if parts := self._deferred_taps.pop(lease.slot, None):
            self.contexts.extend(lease, self._as_taps(parts))

    def _as_taps(self, parts: list[bytes]) -> Taps:
        width = self.drafter.config.tap_width
        return np.frombuffer(b"".join(parts), np.uint16).reshape(-1, width) if width else _NO_TAPS

    def ask(self, asks: Iterable[Ask]) -> PendingRound:
        """Send one round. Each lease must have the taps of all its tokens but the last, if the drafter reads any."""
        asked: dict[int, DraftRequest] = {}
        reasons: dict[int, str] = {}
        leases: list[DraftLease] = []
        for lease, depth, accepted, round_ in asks:
            self._flush_deferred(lease)
            if self.taps is None:
                self.contexts.extend(lease)
            self._assign_worker(lease)
            if not self.reads_tokens and accepted is None:
                # A STEP's taps come without token ids, which the worker knows only for tokens that it drafted.
                self.link.feed(lease)
            if refusal := self.link.refusal(lease, leases):
                reasons[lease.slot] = refusal
                continue
            leases.append(lease)
            anchor = lease.tokens[-1]
            position = len(lease.tokens) - 1
            round_number = position if round_ is None else round_
            depth = min(depth, self.link.depth_limit(lease))
            asked[lease.slot] = DraftRequest(lease, round_number, anchor, position, depth, accepted, anchor)
        replies = self.link.step(list(asked.values())) if asked else None
        return PendingRound(asked, reasons, replies)

    def collect(self, pending: PendingRound, *, rows: bool = True, tables: bool = False) -> RoundProposals:
        """Wait for the replies, at most until the round's deadline, then validate and audit them.

        An engine that verifies without the draft distribution q sets `rows` to False. Its proposals then have only
        tokens, and need no audit. With `tables`, the validated q comes as arrays in `RoundProposals.tables`, regardless
        of `rows`.
        """
        ready = self.link.collect(pending.replies) if pending.replies else {}
        if tables:
            return self.reader.read_tables(pending.asked, ready)
        return self.reader.read(pending.asked, ready, rows=rows)

    def end(self, lease: DraftLease) -> None:
        """Stop drafting for a finished or preempted request. Its taps stay cached while there is room."""
        if self.taps is not None and self.taps.store.cache_limit:
            self._flush_deferred(lease)
        self._deferred_taps.pop(lease.slot, None)
        if lease.slot in self._held_back_slots:
            self._held_back_slots.remove(lease.slot)
        else:
            self.link.release(lease)
        self.contexts.end(lease)
