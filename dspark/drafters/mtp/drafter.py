"""A `HostDrafter` that is an MTP head: row p joins the target's tap at p with the token at p + 1, and predicts p + 2.

So the last tap of a context waits for the next token. A round's first pass takes in all rows that wait, the last of
them with the anchor, and gives the first draft. Each further pass is one row, of a draft and the head's own last hidden
state.

Taps are a function of the text, so the rows are kept and shared by their tokens, as those of a draft model are. The
text of such a context lacks its first token, which joins the scope. A row that was made from the head's own state goes
by the complement of its token, so it never passes for a true one, also where its draft is accepted.

Rows that come without taps are those that the verifier expects it to have kept from an earlier request.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from dspark.drafters.kind import Chain, ContextError, Outlook
from dspark.drafters.mtp.network import HeadRows, HeadSizes, Hidden, MtpNetwork, widened
from dspark.drafters.mtp.shortlist import RECENT, Shortlist, Shortlists
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.drafter import ModelSlots, belief
from dspark.models.segments import ForwardResult, Logits, Segment, Taps
from dspark_proto import EMPTY_DIGEST, prefix_digest

if TYPE_CHECKING:
    from dspark.drafters.mtp.packed import PackedMtp

ROWS_PER_TOKEN = 4
"""A row of context is only one layer's keys and values: so many cost what a token costs a small draft model."""
_NO_TAPS = np.empty((0, 0), np.uint16)
_NO_LOGITS = np.empty((0, 0), np.float32)


@dataclass(slots=True)
class _Request:
    """start: of its window, behind tokens of the `digest`. told: the window's tokens so far, of which `token` is the
    first. taps: the bytes of those from row `first` on. owed: the rows before that are yet to be found in a line.
    hidden: of its last pass.
    """

    scope: Hashable
    shortlist: Shortlist
    start: int = 0
    digest: bytes = EMPTY_DIGEST
    token: int = 0
    told: int = 0
    owed: bool = False
    taps: bytearray = field(default_factory=bytearray)
    first: int = 0
    hidden: Hidden | None = None


class _Joined:
    """The network as a `contexts.Model`. requests: those of the next pass's segments. ids: what it gives logits for."""

    def __init__(self, network: MtpNetwork, width: int) -> None:
        self._network = network
        self._width = width
        self.requests: list[_Request] = []
        self.ids: Sequence[range] = ()

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> Any:
        return self._network.new_cache(slots, length)

    def free_slot(self, cache: Any, slot: int, keep: int = 0) -> None:
        """The network on torch is given no pool."""
        cast("PackedMtp", self._network).free_slot(cache, slot, keep)

    def copy_rows(self, cache: Any, source: int, slot: int, count: int) -> None:
        self._network.copy_rows(cache, source, slot, count)

    def forward(
        self, cache: Any, segments: Sequence[Segment], *, logit_rows: Sequence[int] | None = None
    ) -> ForwardResult:
        pairs = list(zip(self.requests, segments, strict=True))
        before = np.concatenate([self._before(*pair) for pair in pairs])
        hidden = self._network.forward(cache, [_plain(*pair) for pair in pairs], before, logit_rows or ())
        for index, (request, segment) in enumerate(pairs):
            request.hidden = hidden[index : index + 1].copy()
            # The last row is computed again if its round is asked for twice.
            first = min(segment.start + len(segment.tokens), request.told - 1)
            del request.taps[: 2 * self._width * (first - request.first)]
            request.first = first
        return ForwardResult(self._network.logits(self.ids) if logit_rows else _NO_LOGITS, _NO_TAPS)

    def _before(self, request: _Request, segment: Segment) -> Hidden:
        if segment.tokens[0] < 0:
            assert request.hidden is not None
            return request.hidden
        size = 2 * self._width
        rows = len(segment.tokens)
        start = (segment.start - request.first) * size
        return widened(np.frombuffer(request.taps[start : start + rows * size], np.uint16).reshape(rows, self._width))


def _plain(request: _Request, segment: Segment) -> HeadRows:
    is_draft = segment.tokens[0] < 0
    tokens, draft = ([~segment.tokens[0]], segment.start - request.told + 1) if is_draft else (segment.tokens, 0)
    return HeadRows(segment.slot, segment.start, tokens, segment.firm, draft, request.token)


class _Contexts(ModelContexts):
    """Tells the network whose rows it computes."""

    def __init__(self, joined: _Joined, requests: dict[int, _Request], slots: int, room: int, pool: int | None) -> None:
        super().__init__(joined, slots, room, pool=pool)
        self._joined = joined
        self._requests = requests

    def compute(self, slot: int, count: int) -> None:
        self._joined.requests = [self._requests[slot]]
        super().compute(slot, count)

    def logits(self, tails: Sequence[tuple[int, Sequence[int]]], counts: Sequence[int] = ()) -> ForwardResult:
        self._joined.requests = [self._requests[slot] for slot, _ in tails]
        return super().logits(tails, counts)


class MtpDrafter(ModelSlots[None]):
    """`slots` contexts; with its drafts each has at most `room` rows. shortlist: the `first` of `Shortlists`."""

    works_ahead = False
    slice_tokens = ROWS_PER_TOKEN * ModelSlots.slice_tokens

    def __init__(
        self,
        network: MtpNetwork,
        config: HeadSizes,
        slots: int,
        room: int,
        stop_below: float,
        shortlist: int | None,
        pool: int | None = None,
    ) -> None:
        self._requests: dict[int, _Request] = {}
        self._width = config.hidden_size
        self._joined = _Joined(network, config.hidden_size)
        super().__init__(_Contexts(self._joined, self._requests, slots, room, pool))
        self.draft_ids = np.arange(config.vocab_size, dtype=np.int32)
        self.stop_below = stop_below
        self.even_passes = config.experts is None
        self._shortlists = Shortlists(config.vocab_size, shortlist)
        self._scratch = np.empty(config.vocab_size, "f4")
        self._shared = self._shortlists.least

    def open(self, slot: int, scope: Hashable) -> None:
        super().open(slot, scope)
        self._requests[slot] = _Request(scope, self._shortlists.least)

    def close(self, slot: int) -> None:
        super().close(slot)
        self._requests.pop(slot, None)

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        request = self._requests[slot]
        if not taps.shape[1]:
            request.first = first + len(taps) - request.start
            request.owed = True
            request.taps.clear()
            self._behind.pop(slot, None)
            return
        if taps.shape[1] != self._width:
            raise ValueError(f"a row of taps has {taps.shape[1]} values, not {self._width}")
        if request.owed and self._contexts.take_line(slot) < request.first:
            raise ContextError("the rows of a request's earlier turns are gone, so its verifier sends them again")
        request.owed = False
        request.taps += taps.tobytes()

    def move(self, slot: int, start: int) -> None:
        old = self._requests[slot]
        tokens = [old.token, *self._contexts.text(slot)]
        count = start - old.start
        self.open(slot, old.scope)
        request = self._requests[slot]
        request.start, request.digest = start, prefix_digest(tokens[:count], old.digest)  # its taps depend on those
        self.add_tokens(slot, start, tokens[count:])

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        request = self._requests[slot]
        first -= request.start
        if tokens and first > request.told:
            raise ValueError(f"an MTP head needs every token, and those from {request.told} to {first - 1} never came")
        if new := tokens[request.told - first :]:
            if not request.told:
                request.token = new[0]
                self._contexts.open(slot, (request.scope, request.digest, new[0]))
            self._contexts.text(slot).extend(new if request.told else new[1:])
            request.told += len(new)
            self._behind[slot] = None

    def begin(self, chains: Sequence[Chain]) -> None:
        super().begin(chains)
        for chain in chains:
            request = self._requests[chain.slot]
            recent = self._contexts.text(chain.slot)[-RECENT:] + chain.tokens
            request.shortlist = self._shortlists.after(recent, request.shortlist)
        # For the whole round, or one request's passes would get shorter when another's chain ends.
        self._shared = self._shortlists.union([self._requests[chain.slot].shortlist for chain in chains])
        self._joined.ids = self._shared.runs

    def next_logits(self, chains: Sequence[Chain]) -> Iterator[Outlook | None]:
        tails = {one.slot: [one.tokens[0], *(~draft for draft in one.tokens[1:])] for one in chains if self._fits(one)}
        rows = dict(zip(tails, self._contexts.logits(list(tails.items())).logits, strict=True)) if tails else {}
        for chain in chains:
            yield self._outlook(chain, rows[chain.slot]) if chain.slot in rows else None

    def _backlog(self, slot: int) -> int:
        return super()._backlog(slot) // ROWS_PER_TOKEN

    def _fits(self, chain: Chain) -> bool:
        request = self._requests[chain.slot]
        is_ready = request.told > 0 and not request.owed and chain.slot not in self._unready
        return is_ready and request.told - 1 + len(chain.tokens) <= self._contexts.room

    def _outlook(self, chain: Chain, shared: Logits) -> Outlook:
        own = self._requests[chain.slot].shortlist
        logits = shared[self._shortlists.columns(own, self._shared)]
        return Outlook(logits, belief(logits, chain.policy, self._scratch[: len(logits)]), ids=own.ids)
