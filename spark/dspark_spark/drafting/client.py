"""What an engine calls to get drafts from workers: `begin`, `context`, `ask`, `collect`, `end`.

No call raises for a worker's fault: the request then has no proposal in that round. Only `collect` waits. The client is
not thread-safe, and its owner calls `link.pump()` in every step and while it is idle.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from dspark.drafters.reach import positions_read, window_of
from dspark.models.segments import FINAL_NORM, Taps
from dspark.startup.speculative import ResolvedDrafter
from dspark_proto import Lane
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.leases import DraftLease, DraftRequest, DraftRound, make_request
from dspark_spark.drafting.reply_reader import Answers, ReplyReader
from dspark_spark.drafting.source import DraftSource
from dspark_spark.drafting.tap_store import BLOCK, TapStore
from dspark_spark.drafting.token_contexts import TokenContexts

_NO_TAPS: Taps = np.empty((0, 0), np.uint16)


class Ask(NamedTuple):
    """Up to `depth` drafts behind the lease's last token.

    accepted: how many drafts of its last proposal were committed, None if it had none. round: keys the worker's draws,
    so it must grow from one ask to the next; by default it is the anchor's position.
    """

    lease: DraftLease
    depth: int
    accepted: int | None = None
    round: int | None = None


@dataclass(slots=True)
class Pending:
    """A round under way. By slot: what was `asked`, and for the other requests the `reasons` why nothing was."""

    asked: dict[int, DraftRequest]
    reasons: dict[int, str]
    replies: DraftRound | None


class DraftClient:
    """window: the most positions that a worker takes for a request. audit_rate: share of draws that are repeated.

    store: None for a drafter without taps; so is `taps` then. reads_tokens: the drafter gets every token, in place of
    taps or beside them, and may end a chain early. skips_unread: see `KeptContexts`.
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
        self.reads_tokens = store is None or FINAL_NORM in drafter.config.target_layer_ids
        spec = drafter.config
        self.taps = None
        if store is not None:
            reach = window_of(spec, spec.reach) if spec.reach else None
            self.taps = KeptContexts(store, window, spec.tail, self.reads_tokens, reach, skips_unread)
        self._resumes = self.reads_tokens and store is not None and positions_read(spec) is None
        self.contexts = self.taps or TokenContexts(window)
        self.reader = ReplyReader(link, drafter.config.vocab_size, audit_rate, fillers=self.reads_tokens)
        self.last_session = 0
        self._put_aside: dict[int, list[bytes]] = {}
        self._held_back: set[int] = set()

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
    ) -> DraftLease:
        """Start drafting for a request, or resume it after `end`.

        slot: any number that no other running request has. tokens: the prompt, in a list to which the engine appends
        what it commits. temperature, seed (signed 64-bit): of the worker's draws. computed: positions that the engine
        has from its prefix cache. salt: whatever else than tokens the taps depend on, such as an adapter.
        owner: a worker shares a cached prefix only between requests of one salt and owner; kept taps have no owner.
        held_back: no worker hears of it before something is sent for it.
        """
        self.last_session += 1
        # Ids are all that the match and greedy lanes use: their rows have one entry.
        support = self.drafter.support(temperature) if lane is Lane.RATIO else 1
        lease = DraftLease(slot, self.last_session, seed, lane, support, temperature, _NO_TAPS, tokens)
        lease.may_resume = self._resumes
        if self.taps is None:
            self.contexts.begin(lease, computed, (salt, owner))
        else:
            self.taps.begin(lease, computed, salt, owner)
        self._held_back.add(slot)
        if not held_back:
            self._place(lease)
        return lease

    def _place(self, lease: DraftLease) -> None:
        """Give a lease that was held back to a worker."""
        if lease.slot in self._held_back:
            self._held_back.remove(lease.slot)
            self.link.lease(lease)

    def is_held_back(self, lease: DraftLease) -> bool:
        return lease.slot in self._held_back

    def depth_limit(self, lease: DraftLease) -> int:
        """Deepest proposal that may be asked for; 0 while no worker is there."""
        if lease.slot in self._held_back:
            return self.drafter.depth if self.link.up else 0
        return self.link.depth_limit(lease)

    def context(self, lease: DraftLease, *taps: Taps, send: bool = False) -> None:
        """Copy the taps of the next committed positions. They travel with the next ask, or with `send` at once, so that
        the worker takes in one chunk of a prompt while the engine computes the next.

        taps: one array with the layers side by side, or one array for each layer. A drafter without taps needs none: it
        gets all tokens but the last.
        """
        self._take_up(lease)
        self.contexts.extend(lease, *taps)
        if send:
            self.feed(lease)

    def feed(self, lease: DraftLease) -> None:
        """Send the context that its worker lacks, as far as credit goes."""
        if self.contexts.is_needed(lease):
            self._place(lease)
            self.link.feed(lease)

    def put_aside(self, lease: DraftLease, taps: Taps) -> None:
        """`context` for a step after which no ask is expected. It copies twice, and still costs a small model less:
        the store's code runs once for several steps."""
        parts = self._put_aside.setdefault(lease.slot, [])
        parts.append(taps.tobytes())  # `copy` would hand the interpreter lock to the endpoint's thread
        if len(parts) == BLOCK:
            self._take_up(lease)

    def given(self, lease: DraftLease) -> int:
        """Where the taps end that it has been given, with those that are put aside."""
        return lease.known + len(self._as_taps(self._put_aside.get(lease.slot, [])))

    def _take_up(self, lease: DraftLease) -> None:
        if parts := self._put_aside.pop(lease.slot, None):
            self.contexts.extend(lease, self._as_taps(parts))

    def _as_taps(self, parts: list[bytes]) -> Taps:
        width = self.drafter.config.tap_width
        return np.frombuffer(b"".join(parts), np.uint16).reshape(-1, width) if width else _NO_TAPS

    def ask(self, asks: Iterable[Ask]) -> Pending:
        """Send one round. Each lease must have the taps of all its tokens but the last, if the drafter reads any."""
        asked: dict[int, DraftRequest] = {}
        reasons: dict[int, str] = {}
        leases: list[DraftLease] = []
        for lease, depth, accepted, round_ in asks:
            self._take_up(lease)
            if self.taps is None:
                self.contexts.extend(lease)
            self._place(lease)
            if not self.reads_tokens and accepted is None:
                # A STEP's taps come without token ids: the worker knows those only if it has drafted them itself.
                self.link.feed(lease)
            if refusal := self.link.refusal(lease, leases):
                reasons[lease.slot] = refusal
                continue
            leases.append(lease)
            anchor = lease.tokens[-1]
            position = len(lease.tokens) - 1
            number = position if round_ is None else round_
            depth = min(depth, self.link.depth_limit(lease))
            asked[lease.slot] = make_request(lease, number, anchor, position, depth, accepted, anchor)
        return Pending(asked, reasons, self.link.step(list(asked.values())) if asked else None)

    def collect(self, pending: Pending, *, rows: bool = True, tables: bool = False) -> Answers:
        """Wait for the replies, at most until the round's deadline, then validate and audit them.

        rows: False for an engine that judges without q. Its proposals have tokens only, and need no audit.
        tables: for an engine that wants q in arrays. It comes checked in `Answers.tables`, whatever `rows` says.
        """
        ready = self.link.collect(pending.replies) if pending.replies else {}
        if tables:
            return self.reader.read_tables(pending.asked, ready)
        return self.reader.read(pending.asked, ready, rows=rows)

    def end(self, lease: DraftLease) -> None:
        """The request has ended or is preempted. Its taps stay cached as far as there is room."""
        if self.taps is not None and self.taps.store.cache_limit:
            self._take_up(lease)
        self._put_aside.pop(lease.slot, None)
        if lease.slot in self._held_back:
            self._held_back.remove(lease.slot)
        else:
            self.link.release(lease)
        self.contexts.end(lease)
