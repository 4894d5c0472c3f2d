"""One tensor-parallel rank, which executes *plans*: rank 0's messages that order a forward pass or a cache operation.

Rank 0 executes the plans too. A *row* is the logits of one position.

A rank holds weights, KV entries and the logits of the last pass, and no state of a request. So ranks need not be told
which drafts were accepted: the next plan says at which position a slot continues, and overwrites later KV entries.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

import numpy as np

from dspark.errors import GroupBrokenError
from dspark.models.saved import Saved
from dspark.models.segments import DeviceLogits, ForwardResult, Logits, Target
from dspark.parallel.group import RankGroup
from dspark.sampling.target_shards import LogitShard, Query, ShardError, VocabularyShards
from dspark_spark.ranks import plans, stored_shares
from dspark_spark.ranks.named_caches import NamedCaches
from dspark_spark.ranks.plan_checks import PlanError

# The values of `TensorParallelRank.sampler`.
VOCABULARY = "vocabulary"
REPLICATED = "replicated"
REQUESTS = "requests"


@contextmanager
def end_group_on_invalid_data(group: RankGroup) -> Iterator[None]:
    """Treat a rank that sends invalid data like one that is lost: end the group, and raise GroupBrokenError."""
    try:
        yield
    except (ShardError, PlanError) as error:
        group.heartbeats.end(f"{group.heartbeats.name(group.rank)} ended the group, because {error}")
        raise GroupBrokenError(group.heartbeats.reason) from None


class _LocalLogits:
    """This rank's logits of a pass. `rows` are the rows of the pass of which this rank has any logits."""

    def __init__(self, logits: Logits | DeviceLogits, rows: Sequence[int]) -> None:
        self._logits = logits
        self._indices = {row: index for index, row in enumerate(rows)}

    def prefetch(self, rows: Iterable[int]) -> None:
        """Bring these rows from a GPU in one copy, because they are about to be read."""
        if isinstance(self._logits, DeviceLogits):
            self._logits.fetch_rows([self._indices[row] for row in rows if row in self._indices])

    def read(self, row: int) -> Logits:
        """Return this rank's part of a row, which may be empty."""
        index = self._indices.get(row)
        if index is None:
            return np.empty(0, np.float32)
        logits = self._logits
        return cast(Logits, logits.fetch_rows([index])[0] if isinstance(logits, DeviceLogits) else logits[index])

    def find_peaks(self) -> Iterator[tuple[int, int, float]]:
        """Yield each row with the index and the value of its largest logit. A NaN counts as the largest."""
        logits = self._logits
        for row, index in self._indices.items():
            if isinstance(logits, DeviceLogits):
                yield row, logits.argmax_ids[index], logits.peaks[index]
            else:
                argmax = int(logits[index].argmax())
                yield row, argmax, logits[index, argmax]


class TensorParallelRank(NamedCaches):
    """One tensor-parallel rank, with its share of the `model`.

    `sampler` says which rank computes which logits:

    - `VOCABULARY`: each rank computes its range of the vocabulary, as `head_shards` divides it.
    - `REPLICATED`: rank 0 computes all logits.
    - `REQUESTS`: each rank computes the whole rows of some of the slots.

    `best` holds the argmax of each row of the last pass, or -1 where the maximum is not finite. It is computed with the
    pass, so that greedy requests need no further plan.
    """

    def __init__(self, group: RankGroup, model: Target, head_shards: VocabularyShards, sampler: str) -> None:
        super().__init__(model)
        self.group = group
        self.vocab = head_shards.vocab
        self.sampler = sampler
        self.best: list[int] = []
        self._head_shards = head_shards
        self._whole_vocabulary_on = [
            VocabularyShards((0,) * (rank + 1) + (self.vocab,) * (group.size - rank)) for rank in range(group.size)
        ]
        """The divisions of the vocabulary that give all of it to one rank, indexed by that rank."""
        self._shards: list[VocabularyShards] = []
        """The division of the vocabulary for each row of the last pass."""
        self._logits = _LocalLogits(np.empty((0, 0), np.float32), ())
        self._logit_shard = LogitShard(group, self._shards, self._logits.read)

    @contextmanager
    def leading(self, plan: plans.Plan) -> Iterator[None]:
        """Send a plan to the other ranks. Rank 0 executes its own part in the `with` block."""
        with self.group.together(plan), end_group_on_invalid_data(self.group):
            yield

    def restore_stored(self, plan: plans.Distribute, shares: Sequence[Saved] = ()) -> bool:
        """Restore this rank's share of a file. Return whether every rank could. Only rank 0 gives `shares`."""
        share = stored_shares.distribute(self.group, plan.sizes, shares)
        is_restored = self.try_restore(plan.restore, share)
        return bool(self.group.all_gather(np.array([is_restored], np.int64)).all())

    def forward(self, plan: plans.Forward, tap_layers: Sequence[int] = ()) -> ForwardResult:
        """Run the pass over this rank's share. The result has only this rank's logits."""
        if self.sampler == REQUESTS:
            # Slots are assigned by round robin, so that neighbours in a batch are on different ranks.
            slots = [segment.slot for segment in plan.segments for _ in segment.tokens]
            self._shards = [self._whole_vocabulary_on[slots[row] % self.group.size] for row in plan.logit_rows]
        else:
            shards = self._head_shards if self.sampler == VOCABULARY else self._whole_vocabulary_on[0]
            self._shards = [shards] * len(plan.logit_rows)
        local_rows = [row for row, shards in enumerate(self._shards) if shards.of(self.group.rank)]
        result = self.model.forward(
            self.caches[plan.cache],
            plan.segments,
            tap_layers=tap_layers,
            logit_rows=[plan.logit_rows[row] for row in local_rows],
        )
        if self.sampler != REPLICATED:
            self._logits = _LocalLogits(result.logits, local_rows)
            self._logit_shard = LogitShard(self.group, self._shards, self._logits.read)
            self.best = self._find_global_argmaxes()
        self.group.check()  # an aborted NCCL call returns garbage and no error
        return result

    def answer(self, queries: Sequence[Query]) -> list[Any]:
        self._logits.prefetch(query.row for query in queries)
        return self._logit_shard.answer(queries)

    def fetch(self, rows: Sequence[int]) -> Logits:
        """Gather whole rows of the last pass, in one collective for each."""
        self._logits.prefetch(rows)
        # Zeros, because the padding is sent too, and must not leak old memory.
        whole_rows: Logits = np.zeros((len(rows), self.vocab), np.float32)
        for row, whole_row in zip(rows, whole_rows, strict=True):
            local_logits = self._logits.read(row)
            spans = [self._shards[row].of(rank) for rank in range(self.group.size)]
            whole_row[: local_logits.size] = local_logits
            for span, part in zip(spans, self.group.all_gather(whole_row[: max(map(len, spans))]), strict=True):
                whole_row[span.start : span.stop] = part[: len(span)]
        return whole_rows

    def gather_exchange_times(self) -> list[float]:
        """Return the seconds that each rank has spent in exchanges. They travel as integers, which cannot be NaN."""
        local_ms = np.array([1000 * self.group.traffic.waited_s], np.int64)
        return [milliseconds / 1000 for milliseconds in self.group.all_gather(local_ms).ravel().tolist()]

    def _find_global_argmaxes(self) -> list[int]:
        """Return each row's argmax over all ranks, or -1 where the maximum is not finite."""
        local_peaks = np.full((len(self._shards), 2), -np.inf)
        for row, index, peak in self._logits.find_peaks():
            local_peaks[row] = peak, self._shards[row].bounds[self.group.rank] + index
        peaks = self.group.all_gather(local_peaks)  # [rank, row, (maximum, its token id)]
        # numpy's argmax counts a NaN as the maximum. In a tie it takes the lowest rank, which has the lowest ids.
        winners = peaks[peaks[:, :, 0].argmax(axis=0), np.arange(len(local_peaks))].tolist()
        if not all(0 <= token < self.vocab for peak, token in winners if math.isfinite(peak)):
            raise ShardError("another rank has sent a token outside the vocabulary")
        return [int(token) if math.isfinite(peak) else -1 for peak, token in winners]
