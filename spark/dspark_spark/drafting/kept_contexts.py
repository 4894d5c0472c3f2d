"""Which taps each running request keeps in the store, and so where its context begins.

A context begins with the first position that the drafter reads, unless the taps of a cached prefix are gone, the
request has outgrown the window, or the store is full. A late start can lower acceptance; it never changes the
output.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass

import numpy as np

from dspark.drafters.draft_window import Window
from dspark.models.segments import Taps
from dspark_proto import EMPTY_DIGEST, prefix_digest
from dspark_spark.drafting.images import limit_salt
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.scopes import Scopes
from dspark_spark.drafting.tap_store import BLOCK, PagedTaps, TapStore

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Kept:
    """The taps that one running request holds.

    `floor` is where its window begins. `cut` says that it has lost taps because the store was full. `name` is the
    unscoped digest of the tokens up to the end of its last full block.
    """

    lease: DraftLease
    taps: PagedTaps
    opening: PagedTaps
    salt: Hashable
    floor: int = 0
    cut: bool = False
    name: bytes = EMPTY_DIGEST


class KeptContexts:
    """Manages the taps of running requests in a `TapStore`.

    The store needs at least two blocks per running request, plus those for the opening of the draft context window.

    `tail` and `draft_window` describe which positions the drafter reads. Earlier ones are neither held nor sent. With
    `skips_unread` those of a prompt are not cached either, which suits an engine that recomputes whatever `cached` does
    not report.

    `window` is the longest context that a worker gets for a request, or None for no limit. A drafter with a `tail` or a
    `draft_window` bounds its context itself, so `window` then applies only to a worker that cannot take a longer text.

    With `scoped`, the digests on the wire start from a scope, which wire 2.0 lacks. The keys of the store's blocks
    never do, since requests of two scopes can have the same taps.

    `positions` counts cached positions whose taps were "restored" or "missed", and those "dropped" from a full store.
    """

    def __init__(
        self,
        store: TapStore,
        window: int | None = None,
        tail: int | None = None,
        scoped: bool = False,
        draft_window: Window | None = None,
        skips_unread: bool = False,
    ) -> None:
        self.store = store
        self._tail = tail
        self._draft_window = draft_window
        self._skips_unread = skips_unread
        self._window = None if draft_window and window and draft_window.size + BLOCK < window else window
        self.opening = draft_window.opening if draft_window else 0
        self._scope = Scopes() if scoped else None
        self.positions: Counter[str] = Counter()
        self._kept: dict[int, _Kept] = {}

    def cached(self, tokens: Sequence[int], salt: Hashable = None, length: int = 0) -> int:
        """How many of the first tokens have their taps in the store, or need none in a prompt of this `length`.

        A multiple of `BLOCK`.
        """
        ends = _block_digests(tokens)[1:]
        needed = range(self._first_read(length - 1) // BLOCK, len(ends))
        return BLOCK * next((i for i in needed if self._find(salt, i, ends[i]) is None), len(ends))

    def part_of_block(self, lease: DraftLease, end: int) -> Taps | None:
        """A copy of the taps from the last multiple of `BLOCK` to `end`, unless they are gone."""
        first = end - end % BLOCK
        if lease.start <= first:
            return lease.taps[first:end].copy() if end <= lease.known else None
        if first + BLOCK > lease.known:
            return None
        return self.copy_cached_part(lease.tokens, end, self._kept[lease.slot].salt)

    def copy_cached_part(self, tokens: Sequence[int], end: int, salt: Hashable = None) -> Taps | None:
        """Return a copy of the taps from the last multiple of `BLOCK` to `end`, if their whole block is cached."""
        index, count = divmod(end, BLOCK)
        digests = _block_digests(tokens[: (index + 1) * BLOCK])[1:]
        block = self._find(salt, index, digests[index]) if index < len(digests) else None
        return None if block is None else self.store.rows[block * BLOCK :][:count].copy()

    def discard(self, tokens: Sequence[int], start: int, salt: Hashable = None) -> None:
        """The engine's prefix cache has lost these tokens from `start` on, so nobody can use their taps."""
        digests = _block_digests(tokens)[1:]
        for index in reversed(range(start // BLOCK, len(digests))):
            self.store.discard(_block_key(salt, index, digests[index]))

    def begin(self, lease: DraftLease, computed: int, salt: Hashable, owner: Hashable = None) -> None:
        """Start the context of a request whose first `computed` positions will bring no taps."""
        kept = self._kept[lease.slot] = _Kept(lease, PagedTaps(self.store), PagedTaps(self.store), salt)
        lease.taps = kept.taps
        lease.opening = kept.opening
        scope = self._scope((limit_salt(salt, 0), owner)) if self._scope else EMPTY_DIGEST
        lease.scope = lease.start_digest = lease.digest = scope
        kept.floor = self._first_read(len(lease.tokens) - 1)
        self._move_window(kept)
        if computed:
            self._restore(kept, computed)
            self.positions["restored"] += computed - lease.start
            self.positions["missed"] += max(0, lease.start - kept.floor)

    def extend(self, lease: DraftLease, *taps: Taps) -> None:
        """Keep the taps of the next positions."""
        kept = self._kept[lease.slot]
        self._move_window(kept)
        if self._tail is not None:
            self._drop_before(kept, (lease.known - self._tail) // BLOCK)
        done = 0
        total = len(taps[0])
        blocks = kept.taps.blocks
        while done < total:
            if self._skips_unread and self.opening <= lease.known < kept.floor:
                self.skip(lease, count := min(total - done, kept.floor - lease.known))
                done += count
                continue
            known = lease.known
            offset = lease.known % BLOCK
            if not offset or not blocks:
                blocks.append(self._new_block())
            count = total - done if total - done < BLOCK - offset else BLOCK - offset
            row = blocks[-1] * BLOCK + offset
            if len(taps) == 1:
                self.store.rows[row : row + count] = taps[0][done : done + count]
            else:
                np.concatenate([part[done : done + count] for part in taps], 1, self.store.rows[row : row + count])
            lease.digest = prefix_digest(lease.tokens[known : known + count], lease.digest)
            lease.known += count
            done += count
            if offset + count == BLOCK:
                begin = lease.known - BLOCK
                kept.name = prefix_digest(lease.tokens[begin : lease.known], kept.name) if self._scope else lease.digest
                if begin >= lease.start:
                    self.store.name(blocks[-1], _block_key(kept.salt, begin // BLOCK, kept.name))
                    self._hold_opening(kept, begin, blocks[-1])
            if lease.start < kept.floor:
                self._drop_before(kept, min(kept.floor, lease.known) // BLOCK)
            if self._draft_window is not None:
                self._drop_before(kept, self._draft_window.first(lease.known) // BLOCK)

    def skip(self, lease: DraftLease, count: int) -> None:
        """Skip `count` positions that have no taps. A context cannot have a gap, so it restarts after them."""
        kept = self._kept[lease.slot]
        end = lease.known + count
        kept.taps.drop(len(kept.taps.blocks))
        kept.taps.first_block = end // BLOCK
        if self._scope:
            kept.name = prefix_digest(lease.tokens[lease.known // BLOCK * BLOCK : end // BLOCK * BLOCK], kept.name)
        lease.start_digest = lease.digest = prefix_digest(lease.tokens[lease.known : end], lease.digest)
        lease.start = lease.known = end

    def floor(self, lease: DraftLease) -> int:
        """The first position whose taps it needs."""
        return self._kept[lease.slot].floor

    def blocks_of(self, tokens: Sequence[int], salt: Hashable = None) -> list[int | None]:
        """Return the store's block for each full block of `tokens`, or None where it is not cached."""
        return [self._find(salt, index, digest) for index, digest in enumerate(_block_digests(tokens)[1:])]

    def is_needed(self, lease: DraftLease) -> bool:
        """Return whether any of the lease's taps lie inside the window, so that a worker needs them."""
        return lease.known > self._kept[lease.slot].floor

    def end(self, lease: DraftLease) -> None:
        kept = self._kept.pop(lease.slot)
        for taps in (kept.taps, kept.opening):
            taps.drop(len(taps.blocks))

    def _find(self, salt: Hashable, index: int, digest: bytes) -> int | None:
        return self.store.find(_block_key(salt, index, digest))

    def _hold_opening(self, kept: _Kept, position: int, block: int | None) -> None:
        """Hold `block` if it is the next one of the text's opening. A missing opening is never recomputed."""
        if block is not None and kept.lease.opening_rows == position < self.opening:
            self.store.hold(block)
            kept.opening.blocks.append(block)
            kept.lease.opening_rows += BLOCK

    def _first_read(self, end: int) -> int:
        """Where the first block begins that the drafter reads of a context with this end."""
        first = max(self._draft_window.first(end) if self._draft_window else 0, end - self._tail if self._tail else 0)
        return first // BLOCK * BLOCK

    def _restore(self, kept: _Kept, computed: int) -> None:
        """Take cached blocks from `computed` backwards, up to the first that is missing."""
        lease = kept.lease
        store = self.store
        last, rest = divmod(computed, BLOCK)
        names = _block_digests(lease.tokens[: computed + BLOCK - 1])
        digests = _block_digests(lease.tokens[:computed], lease.start_digest) if self._scope else names
        kept.name = names[last]
        for index in range(min(last, self.opening // BLOCK)):
            self._hold_opening(kept, index * BLOCK, self._find(kept.salt, index, names[index + 1]))
        partial = self._find(kept.salt, last, names[last + 1]) if last + 1 < len(names) else None
        if rest and partial is None:
            kept.taps.first_block = last
            lease.start = lease.known = computed
            lease.start_digest = lease.digest = prefix_digest(lease.tokens[last * BLOCK : computed], digests[last])
            return
        first = last
        while first * BLOCK > kept.floor and (block := self._find(kept.salt, first - 1, names[first])) is not None:
            store.hold(block)
            kept.taps.blocks.append(block)
            first -= 1
        kept.taps.blocks.reverse()
        kept.taps.first_block = first
        lease.start, lease.start_digest = first * BLOCK, digests[first]
        lease.known, lease.digest = last * BLOCK, digests[last]
        if partial is not None:  # the request goes on writing in this block, so it needs its own
            self.extend(lease, store.rows[partial * BLOCK :][:rest])

    def _move_window(self, kept: _Kept) -> None:
        """Slide the window if it is full, by half its length, since the worker has to prefill the rest again."""
        if (self._tail or self._draft_window) and not kept.lease.is_length_limited:
            return
        length = len(kept.lease.tokens)
        if self._window is not None and length - kept.floor > self._window:
            kept.floor = (length - self._window // 2) // BLOCK * BLOCK
            kept.lease.restart = True

    def _new_block(self) -> int:
        """Allocate a block. A full store evicts the longest context's oldest, which its worker usually has already."""
        while (block := self.store.take()) is None:
            longest = max(self._kept.values(), key=lambda kept: len(kept.taps.blocks))
            if len(longest.taps.blocks) < 2:
                raise ValueError(f"the tap store needs {2 * BLOCK} positions for each running request")
            if not longest.cut:
                longest.cut = True
                logger.warning(
                    "the taps of a request of %d tokens do not fit into the tap memory (%.3g GiB, %d tokens for all "
                    "requests): its oldest are dropped, and fewer drafts may be accepted; give it more memory",
                    len(longest.lease.tokens),
                    self.store.rows.nbytes / 2**30,
                    len(self.store.rows),
                )
            self._drop_before(longest, longest.taps.first_block + 1)
            self.positions["dropped"] += BLOCK
        return block

    def _drop_before(self, kept: _Kept, block: int) -> None:
        lease = kept.lease
        start = block * BLOCK
        if start > lease.start:
            kept.taps.drop(block - kept.taps.first_block)
            lease.start_digest = prefix_digest(lease.tokens[lease.start : start], lease.start_digest)
            lease.restart |= lease.start < kept.floor
            lease.start = start


def _block_key(salt: Hashable, index: int, digest: bytes) -> Hashable:
    """Return the store's key for block `index` of a text. `digest` covers the tokens up to that block's end."""
    return limit_salt(salt, (index + 1) * BLOCK), digest


def _block_digests(tokens: Sequence[int], scope: bytes = EMPTY_DIGEST) -> list[bytes]:
    """The digests of the first 0, `BLOCK`, 2 `BLOCK`, ... tokens."""
    digests = [scope]
    for end in range(BLOCK, len(tokens) + 1, BLOCK):
        digests.append(prefix_digest(tokens[end - BLOCK : end], digests[-1]))
    return digests
