"""Each tensor-parallel rank's part of the logits, and the queries by which rank 0 gets what verification needs.

A *row* is the logits of one position, split over the ranks by token id. It is hundreds of kilobytes, and verifying a
draft needs little of it: its largest logits (*candidates*), or the probability sums of ranges of ids (*spans*).
``group_verification`` chooses the queries. Each covers any number of rows in a fixed number of collectives.

Invariants:

- All ranks answer the same queries in the same order, and all get the same answer.
- Tickets, which are probabilities as integers, equal the result of ``processors.target_row`` on any mixture of
  machines. ``dspark.sampling.exponential`` has the same bits everywhere, and ``collectives.split_sums`` adds in the
  order of the whole row.
- The size of every collective is bounded by the query. Ids, counts and sums from another rank are checked before use.
"""

import math
import zlib
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Annotated, Any, NamedTuple

import numpy as np
from msgspec import Meta, Struct

from dspark.sampling.apportionment import top_indices
from dspark.sampling.collectives import SamplingRankGroup, gather_each, split_sums
from dspark.sampling.exponential import exponentiate
from dspark.sampling.processors import scale_logits
from dspark.sampling.row import Float32s, Float64s, Int64s, Mask
from dspark.sampling.tickets import TOTAL

MAX_CANDIDATES = 2048
"""The most logits that one rank contributes to the candidates of a row."""
SPAN_TOKENS = 512
"""The maximum length of a span. Shorter spans mean more sums per row, and longer spans a larger final exchange."""
_RELATIVE_SLACK_BITS = 36  # after rounding, a row's tickets may miss their total by 2**-36 of it, as in ``tickets``
_CANDIDATE_DTYPE = np.dtype([("id", "<i4"), ("logit", "<f4")])


class ShardError(ValueError):
    """Another rank has sent a query or an answer that cannot be right."""


class VocabularyShards(Struct, frozen=True):
    """Which ids each rank holds: rank r has [bounds[r], bounds[r + 1]), which may be empty.

    Raises:
        ValueError: the bounds do not ascend from 0.
    """

    bounds: tuple[int, ...]

    def __post_init__(self) -> None:
        ascending = all(low <= high for low, high in zip(self.bounds, self.bounds[1:], strict=False))
        if len(self.bounds) < 2 or self.bounds[0] != 0 or not ascending:
            raise ValueError(f"bounds {self.bounds} must ascend from 0, one more than there are ranks")

    @classmethod
    def even(cls, vocab: int, ranks: int) -> VocabularyShards:
        """Return shards whose sizes differ by one at most."""
        return cls(tuple(vocab * rank // ranks for rank in range(ranks + 1)))

    @property
    def vocab(self) -> int:
        return self.bounds[-1]

    def of(self, rank: int) -> range:
        """Return the ids that a rank holds."""
        return range(self.bounds[rank], self.bounds[rank + 1])

    def owners(self, ids: Int64s) -> Int64s:
        """Return the rank that holds each of these ids."""
        return np.searchsorted(self.bounds, ids, side="right") - 1


class _Query(Struct, tag=True, array_like=True):
    """A question about one row of the last pass. Lists of ids travel as the bytes of ``pack_ids``."""

    row: Annotated[int, Meta(ge=0)]


class ReadLogits(_Query):
    """A query for the logits of some ids."""

    ids: bytes


class EditLogits(_Query):
    """An instruction to replace some logits and to ban others, for all later queries. It needs no collective."""

    ids: bytes
    values: bytes
    bans: bytes
    """The result of ``pack_mask``."""


class FindCandidates(_Query):
    """A query for the ``CandidateLogits`` that consist of the ``count`` largest logits of each rank."""

    count: Annotated[int, Meta(ge=1, le=MAX_CANDIDATES)]
    mass_temperature: Annotated[float, Meta(gt=0)] | None
    """The temperature at which to compute `CandidateLogits.mass`, or None to skip that."""


class SumSpans(_Query):
    """A query for the ``VocabularySpans`` of a row without truncation. Each of ``single_ids`` is a separate span.

    The answer is None if the row has no finite logit.
    """

    temperature: Annotated[float, Meta(gt=0)]
    single_ids: bytes


class ReadSpan(_Query):
    """A query for the tickets of each token in the span that begins at the id ``start``. It follows a ``SumSpans``."""

    start: Annotated[int, Meta(ge=0)]


Query = ReadLogits | EditLogits | FindCandidates | SumSpans | ReadSpan


class CandidateLogits(NamedTuple):
    """The largest finite logits of a row, in the order of their ids."""

    ids: Int64s
    logits: Float32s
    ceiling: float
    """An upper bound on the row's other logits."""
    mass: float
    """The whole row's sum of exp((logit - maximum) / temperature), added in any order. It is 0 unless requested."""


class VocabularySpans(NamedTuple):
    """A partition of the vocabulary into spans that are each on one rank, and the sum of each span's tickets."""

    starts: Int64s
    sums: Int64s


def pack_ids(ids: Int64s) -> bytes:
    """Encode token ids for a query, as little-endian uint32."""
    return ids.astype("<u4").tobytes()


def pack_mask(mask: Mask) -> bytes:
    """Compress a mask over the vocabulary. Most masks ban either very few tokens or nearly all."""
    return zlib.compress(np.packbits(mask).tobytes(), level=1) if mask.any() else b""


def _unpack_ids(data: bytes, vocab: int) -> Int64s:
    _require(len(data) % 4 == 0 and len(data) <= 4 * vocab, "an invalid list of token ids")
    ids = np.frombuffer(data, "<u4")
    _require(ids.max(initial=0) < vocab, "token ids outside the vocabulary")
    return ids.astype(np.int64)


def _unpack_mask(data: bytes, vocab: int) -> Mask:
    size_bytes = math.ceil(vocab / 8)
    try:
        bits = zlib.decompressobj().decompress(data, size_bytes + 1)
    except zlib.error:
        bits = b""
    _require(len(bits) == size_bytes, "an invalid mask")
    return np.unpackbits(np.frombuffer(bits, np.uint8), count=vocab).view(np.bool_)


def _require(condition: bool | np.bool_, what: str) -> None:
    if not condition:
        raise ShardError(f"another rank has sent {what}")


def weigh_logits(logits: Float32s | Float64s, peak: float, temperature: float) -> Float64s:
    """Return the weights of a softmax before they are normalised."""
    weights = scale_logits(logits, peak, temperature)
    exponentiate(weights)
    return weights


class LogitShard(Struct):
    """One rank's part of the logits of a pass.

    ``shards`` says how each row is split, and ``read_row`` returns this rank's part of a row. ``total`` is the sum of a
    row's tickets, which only tests change. No row with NaN or +inf may be queried.
    """

    group: SamplingRankGroup
    shards: Sequence[VocabularyShards]
    read_row: Callable[[int], Float32s]
    total: int = TOTAL
    _edited: dict[int, Float32s] = {}
    _tickets: dict[int, Int64s] = {}
    _spans: dict[int, VocabularySpans] = {}

    def answer(self, queries: Sequence[Query]) -> list[Any]:
        """Answer queries of one kind about different rows, together with the other ranks. Raises ShardError."""
        rows = {query.row for query in queries}
        _require(len({type(query) for query in queries}) == 1, "queries that are not of one kind")
        _require(len(rows) == len(queries) and max(rows) < len(self.shards), "queries about the wrong rows")
        methods: dict[type[Query], Callable[[Any], list[Any]]] = {
            ReadLogits: self._read_logits,
            EditLogits: self._edit_logits,
            FindCandidates: self._find_candidates,
            SumSpans: self._sum_spans,
            ReadSpan: self._read_spans,
        }
        return methods[type(queries[0])](queries)

    def _logits(self, row: int) -> Float32s:
        return self._edited[row] if row in self._edited else self.read_row(row)

    def _local_ids(self, row: int) -> range:
        return self.shards[row].of(self.group.rank)

    def _locate(self, row: int, ids: Int64s) -> tuple[Mask, Int64s]:
        """Return which of the ids this rank holds, and their indices in its part of the row."""
        local_ids = self._local_ids(row)
        is_local = (ids >= local_ids.start) & (ids < local_ids.stop)
        return is_local, ids[is_local] - local_ids.start

    def _take_from_owners(self, row: int, ids: Int64s, gathered: np.ndarray) -> np.ndarray:
        """Return, for each id, the entry of ``gathered`` [ranks, ids] that the id's owner has sent."""
        return gathered[self.shards[row].owners(ids), np.arange(ids.size)]

    def _read_logits(self, queries: Sequence[ReadLogits]) -> list[Float32s]:
        all_ids = [_unpack_ids(query.ids, self.shards[query.row].vocab) for query in queries]
        messages = []
        for query, ids in zip(queries, all_ids, strict=True):
            is_local, indices = self._locate(query.row, ids)
            message = np.zeros(ids.size)
            message[is_local] = self._logits(query.row)[indices]
            messages.append(message)
        return [
            self._take_from_owners(query.row, ids, gathered).astype(np.float32)
            for query, ids, gathered in zip(queries, all_ids, gather_each(self.group, messages), strict=True)
        ]

    def _edit_logits(self, queries: Sequence[EditLogits]) -> list[None]:
        for query in queries:
            vocab = self.shards[query.row].vocab
            ids = _unpack_ids(query.ids, vocab)
            _require(len(query.values) == len(query.ids), "edits without a value for each id")
            values = np.frombuffer(query.values, "<f4")
            _require((values < np.inf).all(), "logits that are not finite")
            is_local, indices = self._locate(query.row, ids)
            logits = self._logits(query.row).copy()
            logits[indices] = values[is_local]
            if query.bans:
                local_ids = self._local_ids(query.row)
                np.putmask(logits, _unpack_mask(query.bans, vocab)[local_ids.start : local_ids.stop], -np.inf)
            self._edited[query.row] = logits
        return [None] * len(queries)

    def _find_candidates(self, queries: Sequence[FindCandidates]) -> list[CandidateLogits]:
        gathered = gather_each(self.group, [self._list_candidates(query) for query in queries])
        return [self._merge_candidates(query, lists) for query, lists in zip(queries, gathered, strict=True)]

    def _list_candidates(self, query: FindCandidates) -> Int64s:
        """Return this rank's candidates, padded with -inf, followed by its mass relative to its local maximum."""
        logits = self._logits(query.row)
        indices = top_indices(logits, query.count) if logits.size else np.empty(0, np.intp)
        entries = np.zeros(query.count, _CANDIDATE_DTYPE)
        entries["logit"] = -np.inf
        entries["logit"][: indices.size] = logits[indices]
        entries["id"][: indices.size] = indices + self._local_ids(query.row).start
        mass = np.zeros(1)
        if query.mass_temperature is not None and indices.size:
            mass[0] = weigh_logits(logits, entries["logit"].max(), query.mass_temperature).sum()
        return np.concatenate((entries.view(np.int64), mass.view(np.int64)))

    def _merge_candidates(self, query: FindCandidates, lists: Int64s) -> CandidateLogits:
        shards = self.shards[query.row]
        entries = lists[:, :-1].view(_CANDIDATE_DTYPE)
        masses = lists[:, -1].view(np.float64)
        logits = entries["logit"]
        is_listed = logits > -np.inf
        senders, _ = is_listed.nonzero()
        ids = entries["id"][is_listed].astype(np.int64)
        _require((logits < np.inf).all(), "logits that are not finite")
        _require((shards.owners(ids) == senders).all() and (np.diff(ids) > 0).all(), "ids that it does not hold")
        _require(((masses >= 0) & (masses <= shards.vocab)).all(), "an impossible mass")
        mass = 0.0
        if query.mass_temperature is not None and ids.size:
            peaks = logits.max(axis=1)
            mass = float((masses * weigh_logits(peaks, peaks.max(), query.mass_temperature)).sum())
        return CandidateLogits(ids, logits[is_listed], ceiling=float(logits.min(axis=1).max()), mass=mass)

    def _sum_spans(self, queries: Sequence[SumSpans]) -> list[VocabularySpans | None]:
        """Compute the rows' tickets in three collectives: maxima, normalisers, and the sums of the spans."""
        finite_logits = [_drop_banned(self._logits(query.row)) for query in queries]
        summaries = np.array([(logits.max(initial=-np.inf), logits.size) for logits in finite_logits], np.float64)
        peaks, counts = self.group.all_gather(summaries).T
        sizes = np.diff([self.shards[query.row].bounds for query in queries])
        _require((peaks < np.inf).all() and ((counts >= 0) & (counts <= sizes)).all(), "an impossible maximum or count")

        all_weights = [
            weigh_logits(logits, peak, query.temperature)
            for query, logits, peak in zip(queries, finite_logits, peaks.max(axis=1), strict=True)
        ]
        bounds = [list(accumulate(map(int, counts_by_rank), initial=0)) for counts_by_rank in counts]
        normalisers = split_sums(self.group, all_weights, bounds)

        starts = {}
        messages = []
        for query, weights, normaliser, counts_by_rank in zip(queries, all_weights, normalisers, counts, strict=True):
            if counts_by_rank.any():
                _require(1 <= normaliser <= counts_by_rank.sum(), "an impossible sum of weights")
                starts[query.row] = self._cut_spans(query)
                messages.append(self._make_tickets(query.row, starts[query.row], weights, normaliser))
        for row, gathered in zip(starts, gather_each(self.group, messages), strict=True):
            self._spans[row] = self._merge_spans(row, starts[row], gathered)
        return [self._spans.get(query.row) for query in queries]

    def _cut_spans(self, query: SumSpans) -> Int64s:
        shards = self.shards[query.row]
        single_ids = _unpack_ids(query.single_ids, shards.vocab)
        cuts = np.concatenate((np.arange(0, shards.vocab, SPAN_TOKENS), shards.bounds, single_ids, single_ids + 1))
        return np.unique(cuts)[:-1]  # the last cut is the end of the vocabulary

    def _make_tickets(self, row: int, starts: Int64s, weights: Float64s, normaliser: float) -> Int64s:
        """Turn this rank's ``weights`` into tickets, without the row's leftover, and keep them.

        Return the sums of the spans, and then the first local id with the row's largest weight, or the vocabulary's
        size if it lies elsewhere.
        """
        logits = self._logits(row)
        weights /= normaliser
        if weights.size < logits.size:
            padded_weights = np.zeros(logits.size)
            padded_weights[logits > -np.inf] = weights
            weights = padded_weights
        message = np.zeros(starts.size + 1, np.int64)
        message[-1] = self.shards[row].vocab
        if weights.size and weights[heaviest_index := weights.argmax()] == 1 / normaliser:
            message[-1] = self._local_ids(row).start + heaviest_index
        weights *= float(self.total)
        self._tickets[row] = weights.astype(np.int64)
        is_local, indices = self._locate(row, starts)
        message[:-1][is_local] = np.add.reduceat(self._tickets[row], indices)
        return message

    def _merge_spans(self, row: int, starts: Int64s, gathered: Int64s) -> VocabularySpans:
        """Join the ranks' sums, and give the signed leftover to the first of the largest weights."""
        vocab = self.shards[row].vocab
        sums = self._take_from_owners(row, starts, gathered)
        heaviest_id = int(gathered[:, -1].min())
        leftover = self.total - sum(sums.tolist())
        max_leftover = vocab + (self.total >> _RELATIVE_SLACK_BITS)
        _require(0 <= heaviest_id < vocab and abs(leftover) <= max_leftover, "tickets that do not add up")
        sums[starts.searchsorted(heaviest_id, side="right") - 1] += leftover
        _require(sums.min() >= 0, "negative tickets")
        local_ids = self._local_ids(row)
        if heaviest_id in local_ids:
            self._tickets[row][heaviest_id - local_ids.start] += leftover
        return VocabularySpans(starts, sums)

    def _read_spans(self, queries: Sequence[ReadSpan]) -> list[Int64s]:
        # Every span travels at full length, so that the time of this exchange does not depend on what was drawn.
        messages = np.zeros((len(queries), SPAN_TOKENS), np.int64)
        for query, message in zip(queries, messages, strict=True):
            _require(query.row in self._spans and query.start in self._spans[query.row].starts, "an unknown span")
            local_ids = self._local_ids(query.row)
            if query.start in local_ids:
                tickets = self._tickets[query.row][query.start - local_ids.start :][:SPAN_TOKENS]
                message[: tickets.size] = tickets
        answers = []
        for query, gathered in zip(queries, self.group.all_gather(messages).swapaxes(0, 1), strict=True):
            starts, sums = self._spans[query.row]
            index = int(starts.searchsorted(query.start))
            stop = starts[index + 1] if index + 1 < starts.size else self.shards[query.row].vocab
            tickets = self._take_from_owners(query.row, np.arange(query.start, stop), gathered)
            _require(tickets.min() >= 0 and sum(tickets.tolist()) == sums.item(index), "tickets that do not add up")
            answers.append(tickets)
        return answers


def _drop_banned(logits: Float32s) -> Float32s:
    """Return the finite logits. Banned tokens take no part in a row's sum, not even as zeros."""
    return logits if logits.min(initial=0.0) > -np.inf else logits[logits > -np.inf]
