"""Keeps the taps of running requests in a `TapStore`, so that any worker can be given a request's context.

A request's positions fall into these intervals. The drafting package and its tests use the same names::

    0       opening_end          needed_start     lease.start      lease.context_end   len(lease.tokens)
    |--opening--|------unread------|-----missed-----|-------held-------|-----pending-----|
                                   |<-------------------- needed ----------------------->|

- **opening**: the attention sinks, which a drafter such as DSpark reads however long the text is. It may be empty.
- **unread**: positions outside the drafter's attention. These taps are not sent.
- **needed**: the positions that the drafter reads, as of the start of the request.
- **missed**: needed taps that are gone, because they were not cached with a prefix or the store was full. They can
  lower acceptance, but never change the output. Usually there are none.
- **held**: the taps that are in the store for this request. A context has no gaps, so this is all that a worker can be
  given besides the opening.
- **pending**: tokens whose taps the target has not delivered yet. After the prefill, that is only the last token.

Early in a prefill, `lease.start` and `lease.context_end` may still be below `needed_start`. During decoding,
`lease.start` advances with the drafter's window, past `needed_start`.

Three limits decide where the needed positions begin:

- The **tail** of a drafter with sliding-window attention is the number of last positions that it attends to.
- The **draft window** (`--draft-reach`) slides in large steps. `dspark.drafters.draft_window` defines it.
- The **worker limit** is the longest context that a worker takes. Only this one moves `needed_start` in mid-request.
"""

import logging
from collections import Counter
from collections.abc import Hashable, Sequence

import numpy as np
from msgspec import Struct

from dspark.drafters.draft_window import SlidingDraftWindow
from dspark.models.segments import Taps
from dspark_proto import EMPTY_DIGEST, prefix_digest
from dspark_spark.drafting.images import limit_salt
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.scopes import Scopes
from dspark_spark.drafting.tap_store import BLOCK, PagedTaps, TapStore

logger = logging.getLogger(__name__)


class _Context(Struct):
    """The state of one running request that its lease does not have."""

    lease: DraftLease
    held: PagedTaps
    opening: PagedTaps
    salt: Hashable
    needed_start: int = 0
    has_lost_taps: bool = False
    """Whether a full store has evicted some of its taps. That is logged once."""
    block_hash: bytes = EMPTY_DIGEST
    """The hash of the tokens up to the end of its last full block. Unlike `lease.digest`, it has no scope."""


class KeptContexts:
    """Manages the taps of running requests. The module's docstring draws the intervals and names the limits.

    The store needs at least two blocks per running request, plus those of its opening.

    `worker_limit`, `tail` and `draft_window` are None if there is no such limit. With a tail or a draft window,
    `worker_limit` applies only to a worker without the protocol's optional capability BARE_TOKENS.

    With `skips_unread`, the unread taps of a prompt are not even cached. That suits an engine that recomputes whatever
    `count_cached_tokens` does not report.

    With `scoped`, the token digests that a worker gets are seeded with a *scope*, which isolates its prefix cache like
    vLLM's `cache_salt`. The store's block hashes never are, since requests of two scopes can share taps. Wire 2.0
    has no scopes.
    """

    def __init__(
        self,
        store: TapStore,
        *,
        worker_limit: int | None = None,
        tail: int | None = None,
        draft_window: SlidingDraftWindow | None = None,
        scoped: bool = False,
        skips_unread: bool = False,
    ) -> None:
        self.store = store
        self.opening_end = draft_window.opening if draft_window else 0
        self.positions: Counter[str] = Counter()
        """Counts cached positions whose taps were "restored" or "missed", and positions "dropped" from a full store."""
        self._tail = tail
        self._draft_window = draft_window
        self._worker_limit = worker_limit
        if draft_window and worker_limit and draft_window.size + BLOCK < worker_limit:
            # The held positions exceed the draft window by at most a block, so they never reach the limit.
            self._worker_limit = None
        self._skips_unread = skips_unread
        self._make_scope = Scopes() if scoped else None
        self._contexts: dict[int, _Context] = {}

    # The taps of cached prefixes

    def renew_scopes(self) -> None:
        """Keep workers from reusing what they have computed from earlier taps. No request may be running."""
        if self._make_scope:
            self._make_scope = Scopes()

    def count_cached_tokens(self, tokens: Sequence[int], salt: Hashable = None, prompt_length: int = 0) -> int:
        """Return how many of the first `tokens` a prefix cache hit can cover without missing a needed tap.

        `prompt_length` decides which positions are unread. The result is a multiple of `BLOCK`.
        """
        block_hashes = _hash_blocks(tokens)
        first_needed_block = self._find_needed_start(prompt_length) // BLOCK
        for index in range(first_needed_block, len(block_hashes)):
            if self._find_block(salt, index, block_hashes[index]) is None:
                return index * BLOCK
        return len(block_hashes) * BLOCK

    def find_blocks(self, tokens: Sequence[int], salt: Hashable = None) -> list[int | None]:
        """Return the store's block for each full block of `tokens`, or None where it is not cached."""
        return [self._find_block(salt, index, block_hash) for index, block_hash in enumerate(_hash_blocks(tokens))]

    def copy_partial_block(self, lease: DraftLease, end: int) -> Taps | None:
        """Return a copy of a request's taps from the last multiple of `BLOCK` to `end`, unless they are gone."""
        block_start = end - end % BLOCK
        if lease.start <= block_start:
            return lease.taps[block_start:end].copy() if end <= lease.context_end else None
        if block_start + BLOCK > lease.context_end:
            return None
        return self.copy_cached_part(lease.tokens, end, self._contexts[lease.slot].salt)

    def copy_cached_part(self, tokens: Sequence[int], end: int, salt: Hashable = None) -> Taps | None:
        """Return a copy of the taps from the last multiple of `BLOCK` to `end`, if their whole block is cached."""
        index, row_count = divmod(end, BLOCK)
        block_hashes = _hash_blocks(tokens[: (index + 1) * BLOCK])
        block = self._find_block(salt, index, block_hashes[index]) if index < len(block_hashes) else None
        return None if block is None else self.store.rows[block * BLOCK :][:row_count].copy()

    def discard(self, tokens: Sequence[int], start: int, salt: Hashable = None) -> None:
        """Evict the taps of `tokens` from `start` on. The prefix cache has lost them, so no hit can use the taps."""
        block_hashes = _hash_blocks(tokens)
        for index in reversed(range(start // BLOCK, len(block_hashes))):
            self.store.discard(_block_key(salt, index, block_hashes[index]))

    # The life of a request

    def begin(self, lease: DraftLease, computed: int, salt: Hashable, owner: Hashable = None) -> None:
        """Start the context of a request. Its first `computed` positions were a prefix cache hit, and bring no taps."""
        context = _Context(lease, held=PagedTaps(self.store), opening=PagedTaps(self.store), salt=salt)
        self._contexts[lease.slot] = context
        lease.taps = context.held
        lease.opening = context.opening
        scope = self._make_scope((limit_salt(salt, end=0), owner)) if self._make_scope else EMPTY_DIGEST
        lease.scope = lease.start_digest = lease.digest = scope
        context.needed_start = self._find_needed_start(len(lease.tokens))
        self._apply_worker_limit(context)
        if computed:
            self._restore(context, computed)
            self.positions["restored"] += computed - lease.start
            self.positions["missed"] += max(0, lease.start - context.needed_start)

    def extend(self, lease: DraftLease, *taps: Taps) -> None:
        """Hold the taps of the next pending positions, and release those that have become unread.

        `taps` is one array with the layers side by side, or one array per layer.
        """
        context = self._contexts[lease.slot]
        self._apply_worker_limit(context)
        if self._tail is not None:
            self._release_before(context, (lease.context_end - self._tail) // BLOCK)
        done_rows = 0
        total_rows = len(taps[0])
        while done_rows < total_rows:
            if self._skips_unread and self.opening_end <= lease.context_end < context.needed_start:
                unread_count = min(total_rows - done_rows, context.needed_start - lease.context_end)
                self.skip(lease, unread_count)
                done_rows += unread_count
                continue
            # Blocks are released one by one, so that a long chunk of a prompt never needs room for all its taps.
            done_rows += self._fill_block(context, taps, done_rows)
            if lease.start < context.needed_start:
                self._release_before(context, min(context.needed_start, lease.context_end) // BLOCK)
            if self._draft_window is not None:
                self._release_before(context, self._draft_window.first_kept_position(lease.context_end) // BLOCK)

    def skip(self, lease: DraftLease, count: int) -> None:
        """Skip `count` positions that have no taps. A context cannot have a gap, so it restarts after them."""
        context = self._contexts[lease.slot]
        end = lease.context_end + count
        context.held.drop(len(context.held.blocks))
        context.held.first_block = end // BLOCK
        if self._make_scope:
            completed_blocks = lease.tokens[lease.context_end // BLOCK * BLOCK : end // BLOCK * BLOCK]
            context.block_hash = prefix_digest(completed_blocks, context.block_hash)
        lease.start_digest = lease.digest = prefix_digest(lease.tokens[lease.context_end : end], lease.digest)
        lease.start = lease.context_end = end

    def needed_start(self, lease: DraftLease) -> int:
        """Return the request's first needed position."""
        return self._contexts[lease.slot].needed_start

    def is_needed(self, lease: DraftLease) -> bool:
        """Return whether the request's taps have reached the needed positions, so that a worker has use for them."""
        return lease.context_end > self._contexts[lease.slot].needed_start

    def end(self, lease: DraftLease) -> None:
        """Release the request's blocks. The full ones stay cached as far as the store has room."""
        context = self._contexts.pop(lease.slot)
        for taps in (context.held, context.opening):
            taps.drop(len(taps.blocks))

    # Where the intervals begin

    def _find_needed_start(self, token_count: int) -> int:
        """Return the first position that the drafter reads, apart from the opening, rounded down to a block."""
        end = token_count - 1  # the last token is the anchor, which has no taps yet
        window_start = self._draft_window.first_kept_position(end) if self._draft_window else 0
        tail_start = end - self._tail if self._tail else 0
        return max(window_start, tail_start) // BLOCK * BLOCK

    def _apply_worker_limit(self, context: _Context) -> None:
        """Advance `needed_start` if the needed positions exceed the worker limit.

        It moves by half the limit, since the worker has to prefill the remaining positions again after every move.
        """
        lease = context.lease
        if (self._tail or self._draft_window) and not lease.is_length_limited:
            return
        token_count = len(lease.tokens)
        if self._worker_limit is not None and token_count - context.needed_start > self._worker_limit:
            context.needed_start = (token_count - self._worker_limit // 2) // BLOCK * BLOCK
            lease.needs_restart = True

    def _release_before(self, context: _Context, block_index: int) -> None:
        """Advance `lease.start` to this block of the text, and release the blocks before it."""
        lease = context.lease
        new_start = block_index * BLOCK
        if new_start > lease.start:
            context.held.drop(block_index - context.held.first_block)
            lease.start_digest = prefix_digest(lease.tokens[lease.start : new_start], lease.start_digest)
            if lease.start < context.needed_start:
                lease.needs_restart = True
            lease.start = new_start

    # Blocks

    def _find_block(self, salt: Hashable, index: int, block_hash: bytes) -> int | None:
        return self.store.find(_block_key(salt, index, block_hash))

    def _fill_block(self, context: _Context, taps: Sequence[Taps], first_row: int) -> int:
        """Append the rows of `taps` from `first_row` on, up to the end of the current block. Return their number."""
        lease = context.lease
        blocks = context.held.blocks
        offset = lease.context_end % BLOCK
        if not offset or not blocks:
            blocks.append(self._allocate_block())
        count = min(len(taps[0]) - first_row, BLOCK - offset)
        store_row = blocks[-1] * BLOCK + offset
        if len(taps) == 1:
            self.store.rows[store_row : store_row + count] = taps[0][first_row : first_row + count]
        else:
            layers = [layer[first_row : first_row + count] for layer in taps]
            np.concatenate(layers, axis=1, out=self.store.rows[store_row : store_row + count])
        lease.digest = prefix_digest(lease.tokens[lease.context_end : lease.context_end + count], lease.digest)
        lease.context_end += count
        if offset + count == BLOCK:
            self._cache_full_block(context, blocks[-1])
        return count

    def _cache_full_block(self, context: _Context, block: int) -> None:
        """Hash the block ending at `lease.context_end`, and cache it unless its first taps were skipped or missed."""
        lease = context.lease
        block_start = lease.context_end - BLOCK
        if self._make_scope:
            context.block_hash = prefix_digest(lease.tokens[block_start : lease.context_end], context.block_hash)
        else:
            context.block_hash = lease.digest
        if block_start >= lease.start:
            self.store.cache(block, _block_key(context.salt, block_start // BLOCK, context.block_hash))
            self._hold_opening(context, block_start, block)

    def _hold_opening(self, context: _Context, block_start: int, block: int | None) -> None:
        """Hold `block` if it is the next one of the opening. A missing opening is never recomputed."""
        if block is not None and context.lease.opening_rows == block_start < self.opening_end:
            self.store.hold(block)
            context.opening.blocks.append(block)
            context.lease.opening_rows += BLOCK

    def _restore(self, context: _Context, hit_end: int) -> None:
        """Hold the cached taps of a prefix cache hit: its opening, and the needed blocks that adjoin `hit_end`."""
        lease = context.lease
        full_blocks, partial_rows = divmod(hit_end, BLOCK)
        # Entry i of both lists covers the first i blocks. The hashes include the block in which the hit ends.
        hashes = _digest_prefixes(lease.tokens[: hit_end + BLOCK - 1])
        wire_digests = _digest_prefixes(lease.tokens[:hit_end], lease.start_digest) if self._make_scope else hashes
        context.block_hash = hashes[full_blocks]

        def find(index: int) -> int | None:
            return self._find_block(context.salt, index, hashes[index + 1]) if index + 1 < len(hashes) else None

        for index in range(min(full_blocks, self.opening_end // BLOCK)):
            self._hold_opening(context, index * BLOCK, find(index))

        partial_block = find(full_blocks)
        if partial_rows and partial_block is None:
            # A context cannot have a gap, so without the hit's last taps all earlier ones are missed too.
            context.held.first_block = full_blocks
            lease.start = lease.context_end = hit_end
            partial_tokens = lease.tokens[full_blocks * BLOCK : hit_end]
            lease.start_digest = lease.digest = prefix_digest(partial_tokens, wire_digests[full_blocks])
            return

        first_block = full_blocks
        while first_block * BLOCK > context.needed_start and (block := find(first_block - 1)) is not None:
            self.store.hold(block)
            context.held.blocks.append(block)
            first_block -= 1
        context.held.blocks.reverse()
        context.held.first_block = first_block
        lease.start = first_block * BLOCK
        lease.start_digest = wire_digests[first_block]
        lease.context_end = full_blocks * BLOCK
        lease.digest = wire_digests[full_blocks]
        if partial_block is not None:  # the request goes on writing in this block, so it needs a copy
            self.extend(lease, self.store.rows[partial_block * BLOCK :][:partial_rows])

    def _allocate_block(self) -> int:
        """Allocate a block. If the store is full, evict the longest context's oldest block."""
        while (block := self.store.take()) is None:
            # The worker usually has that block already, so losing it rarely matters.
            longest = max(self._contexts.values(), key=lambda context: len(context.held.blocks))
            if len(longest.held.blocks) < 2:
                raise ValueError(f"the tap store needs {2 * BLOCK} positions for each running request")
            if not longest.has_lost_taps:
                longest.has_lost_taps = True
                logger.warning(
                    "the taps of a request of %d tokens do not fit into the tap memory (%.3g GiB, %d tokens for all "
                    "requests): its oldest are dropped, and fewer drafts may be accepted; give it more memory",
                    len(longest.lease.tokens),
                    self.store.rows.nbytes / 2**30,
                    len(self.store.rows),
                )
            self._release_before(longest, longest.held.first_block + 1)
            self.positions["dropped"] += BLOCK
        return block


def _block_key(salt: Hashable, index: int, block_hash: bytes) -> Hashable:
    return limit_salt(salt, (index + 1) * BLOCK), block_hash


def _hash_blocks(tokens: Sequence[int]) -> list[bytes]:
    """Return the hash of each full block, which is the unscoped digest of all tokens up to its end."""
    return _digest_prefixes(tokens)[1:]


def _digest_prefixes(tokens: Sequence[int], scope: bytes = EMPTY_DIGEST) -> list[bytes]:
    """Return the digests of the first 0, `BLOCK`, 2 `BLOCK`, ... tokens."""
    digests = [scope]
    for end in range(BLOCK, len(tokens) + 1, BLOCK):
        digests.append(prefix_digest(tokens[end - BLOCK : end], digests[-1]))
    return digests
