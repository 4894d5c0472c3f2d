"""Drafts with an MTP head, whose input at position p is the target's hidden state (*tap*) at p and the token at p + 1.

That input predicts the token at p + 2, so a request's last tap has to wait for the next token. A round's first pass
computes all waiting positions, the last of them with the last committed token, and gives the first draft. Each further
pass computes one position, from the previous draft and the head's last hidden state.

Taps are a function of the text, so the head has a prefix cache that is keyed by tokens (`small_model.contexts`). The
head's inputs begin with the second token, so the first token goes into the cache's *scope*: the key that two requests
must share to reuse entries. A draft's entry is computed from the head's hidden state instead of a tap. It is keyed by
the negative number `~token`, so it is never reused as a committed token's entry.

The verifier sends no taps for positions that it expects to be cached from an earlier request. If they have been
evicted, one round has no drafts, and the verifier sends all taps again. Two images whose first two ids agree by chance
share one entry, which can change a draft but not the output.

`dspark.drafters.kind` describes slots, chains and the drafter's methods.
"""

from collections.abc import Hashable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from msgspec import Struct, field

from dspark.drafters.kind import ContextError, DraftChain, DraftOutput
from dspark.drafters.mtp.network import HeadRows, HeadSizes, Hidden, MtpNetwork, bf16_to_float32
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.drafter import ModelSlots, estimate_confidence_logit
from dspark.drafters.small_model.shortlist import RECENT_TOKENS, Shortlist, Shortlists, SlotShortlists
from dspark.models.segments import ForwardResult, Logits, Segment, Taps
from dspark_proto import EMPTY_DIGEST, prefix_digest

if TYPE_CHECKING:
    from dspark.drafters.mtp.packed import PackedMtp

ROWS_PER_DRAFT_MODEL_TOKEN = 4
"""Prefilling this many positions of the one-layer head takes as long as one token of a small draft model."""
_NO_TAPS = np.empty((0, 0), np.uint16)
_NO_LOGITS = np.empty((0, 0), np.float32)


class _Request(Struct):
    """The state of one slot. All positions except `start` count from the start of its context window."""

    scope: Hashable
    start: int = 0
    """The position in the text where the window starts."""
    digest: bytes = EMPTY_DIGEST
    """The digest of the tokens before the window."""
    first_token: int = 0
    token_count: int = 0
    """The number of tokens that the window has received."""
    expects_cached_prefix: bool = False
    """Whether the KV entries before `taps_start` have yet to be found in the prefix cache."""
    taps: bytearray = field(default_factory=bytearray)
    """The bf16 taps from position `taps_start` on."""
    taps_start: int = 0
    hidden: Hidden | None = None
    """The head's output in its last pass."""


class _NetworkAdapter:
    """Presents an `MtpNetwork` as a `contexts.DraftingModel`.

    Before a pass, the caller sets `requests` to the request of each segment, and `ids` to the tokens that need logits.
    """

    def __init__(self, network: MtpNetwork, width: int) -> None:
        self._network = network
        self._tap_width = width
        self.requests: list[_Request] = []
        self.ids: Sequence[range] = ()

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> Any:
        return self._network.new_cache(slots, length)

    def free_slot(self, cache: Any, slot: int, keep: int = 0) -> None:
        """Free a slot's KV entries. The network on torch has no KV pool, so this is never called for it."""
        cast("PackedMtp", self._network).free_slot(cache, slot, keep)

    def copy_kv(self, cache: Any, source: int, slot: int, count: int) -> None:
        self._network.copy_kv(cache, source, slot, count)

    def forward(
        self, cache: Any, segments: Sequence[Segment], *, logit_rows: Sequence[int] | None = None
    ) -> ForwardResult:
        pairs = list(zip(self.requests, segments, strict=True))
        input_hidden = np.concatenate([self._input_hidden(*pair) for pair in pairs])
        hidden = self._network.forward(cache, [_head_input(*pair) for pair in pairs], input_hidden, logit_rows or ())
        for index, (request, segment) in enumerate(pairs):
            request.hidden = hidden[index : index + 1].copy()
            # Drop the computed taps, but keep the last one: it is needed again if its round is requested twice.
            taps_start = min(segment.start + len(segment.tokens), request.token_count - 1)
            del request.taps[: 2 * self._tap_width * (taps_start - request.taps_start)]
            request.taps_start = taps_start
        return ForwardResult(self._network.logits(self.ids) if logit_rows else _NO_LOGITS, _NO_TAPS)

    def _input_hidden(self, request: _Request, segment: Segment) -> Hidden:
        """Return a segment's input hidden states: the head's last output for a draft, or else the target's taps."""
        if segment.tokens[0] < 0:  # a draft, as `~token`
            assert request.hidden is not None
            return request.hidden
        row_bytes = 2 * self._tap_width
        rows = len(segment.tokens)
        start = (segment.start - request.taps_start) * row_bytes
        taps = np.frombuffer(request.taps[start : start + rows * row_bytes], np.uint16)
        return bf16_to_float32(taps.reshape(rows, self._tap_width))


def _head_input(request: _Request, segment: Segment) -> HeadRows:
    is_draft = segment.tokens[0] < 0
    tokens = [~segment.tokens[0]] if is_draft else segment.tokens
    draft_count = segment.start - request.token_count + 1 if is_draft else 0
    return HeadRows(
        segment.slot,
        segment.start,
        tokens,
        segment.rollback_floor,
        draft_count=draft_count,
        first_token=request.first_token,
    )


class _Contexts(ModelContexts):
    """Contexts that tell the adapter which requests each pass is for."""

    def __init__(
        self, adapter: _NetworkAdapter, requests: dict[int, _Request], slots: int, capacity: int, pool: int | None
    ) -> None:
        super().__init__(adapter, slots, capacity, pool=pool)
        self._adapter = adapter
        self._requests = requests

    def compute(self, slot: int, count: int) -> None:
        self._adapter.requests = [self._requests[slot]]
        super().compute(slot, count)

    def logits(self, tails: Sequence[tuple[int, Sequence[int]]], counts: Sequence[int] = ()) -> ForwardResult:
        self._adapter.requests = [self._requests[slot] for slot, _ in tails]
        return super().logits(tails, counts)


class MtpDrafter(ModelSlots):
    """A `HostDrafter` with `slots` contexts, each of at most `capacity` positions including its drafts.

    `shortlist` is the number of leading token ids that always get logits. `logit_cost` is the share of a round's time
    that one more logit costs (see `Shortlists`). A chain ends once the probability that all of it is accepted falls
    below `stop_below`. `pool` is the size of the KV pool in tokens, or None without a pool.
    """

    works_ahead = False
    prefill_chunk_tokens = ROWS_PER_DRAFT_MODEL_TOKEN * ModelSlots.prefill_chunk_tokens

    def __init__(
        self,
        network: MtpNetwork,
        config: HeadSizes,
        slots: int,
        capacity: int,
        stop_below: float,
        shortlist: int | None,
        pool: int | None = None,
        logit_cost: float | None = None,
    ) -> None:
        self._requests: dict[int, _Request] = {}
        self._tap_width = config.residual_width
        self._adapter = _NetworkAdapter(network, self._tap_width)
        super().__init__(_Contexts(self._adapter, self._requests, slots, capacity, pool))
        self.draft_ids = np.arange(config.vocab_size, dtype=np.int32)
        self.stop_below = stop_below
        self.has_constant_pass_time = config.experts is None
        shortlists = Shortlists(config.vocab_size, shortlist, logit_cost=logit_cost)
        self._shortlists = SlotShortlists(shortlists, self._restrict_logits)
        self._scratch = np.empty(config.vocab_size, "f4")

    def open(self, slot: int, scope: Hashable) -> None:
        super().open(slot, scope)
        self._requests[slot] = _Request(scope)

    def close(self, slot: int) -> None:
        super().close(slot)
        self._requests.pop(slot, None)

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        request = self._requests[slot]
        if not taps.shape[1]:  # Taps of width 0 say that the verifier expects these positions to be cached.
            request.taps_start = first + len(taps) - request.start
            request.expects_cached_prefix = True
            request.taps.clear()
            self._prefill_queue.pop(slot, None)
            return
        if taps.shape[1] != self._tap_width:
            raise ValueError(f"a row of taps has {taps.shape[1]} values, not {self._tap_width}")
        if request.expects_cached_prefix and self._contexts.reserve_line(slot) < request.taps_start:
            raise ContextError("the rows of a request's earlier turns are gone, so its verifier sends them again")
        request.expects_cached_prefix = False
        request.taps += taps.tobytes()

    def slide_window(self, slot: int, start: int) -> None:
        old_request = self._requests[slot]
        tokens = [old_request.first_token, *self._contexts.text(slot)]
        dropped_count = start - old_request.start
        self.open(slot, old_request.scope)
        request = self._requests[slot]
        request.start = start
        # The window's taps depend on the dropped tokens.
        request.digest = prefix_digest(tokens[:dropped_count], old_request.digest)
        self.add_tokens(slot, start, tokens[dropped_count:])

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        request = self._requests[slot]
        first -= request.start
        if tokens and first > request.token_count:
            raise ValueError(
                f"an MTP head needs every token, and those from {request.token_count} to {first - 1} never came"
            )
        if new_tokens := tokens[request.token_count - first :]:
            if not request.token_count:
                request.first_token = new_tokens[0]
                self._contexts.open(slot, (request.scope, request.digest, new_tokens[0]))
            self._contexts.text(slot).extend(new_tokens if request.token_count else new_tokens[1:])
            request.token_count += len(new_tokens)
            self._prefill_queue[slot] = None

    def begin(self, chains: Sequence[DraftChain]) -> None:
        super().begin(chains)
        self._shortlists.begin_round(
            {chain.slot: self._contexts.text(chain.slot)[-RECENT_TOKENS:] + chain.tokens for chain in chains}
        )

    def _restrict_logits(self, shortlist: Shortlist) -> None:
        self._adapter.ids = shortlist.runs

    def next_logits(self, chains: Sequence[DraftChain]) -> Iterator[DraftOutput | None]:
        tails = {
            chain.slot: [chain.tokens[0], *(~draft for draft in chain.tokens[1:])]
            for chain in chains
            if self._fits(chain)
        }
        rows = self._contexts.logits(list(tails.items())).logits if tails else ()
        logits_by_slot = dict(zip(tails, rows, strict=True))
        for chain in chains:
            yield self._predict(chain, logits_by_slot[chain.slot]) if chain.slot in logits_by_slot else None

    def _backlog(self, slot: int) -> int:
        return super()._backlog(slot) // ROWS_PER_DRAFT_MODEL_TOKEN

    def _fits(self, chain: DraftChain) -> bool:
        """Return whether the request's context is complete and has space for another draft."""
        request = self._requests[chain.slot]
        is_ready = request.token_count > 0 and not request.expects_cached_prefix and chain.slot not in self._unready
        return is_ready and request.token_count - 1 + len(chain.tokens) <= self._contexts.capacity

    def _predict(self, chain: DraftChain, batch_logits: Logits) -> DraftOutput:
        logits, ids = self._shortlists.select(chain.slot, batch_logits)
        confidence_logit = estimate_confidence_logit(logits, chain.policy, self._scratch[: len(logits)])
        return DraftOutput(logits, confidence_logit, ids=ids)
