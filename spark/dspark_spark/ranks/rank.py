"""What every rank of a Spark group does with a plan, rank 0 included.

A rank holds weights, KV entries and the logits of the last pass, and nothing of a request. So there is no commit to
agree on: the next plan says at which position a slot goes on, and later entries are rewritten.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, cast

import numpy as np

from dspark.models.segments import DeviceLogits, ForwardResult, Logits, RecurrentTarget, SavingTarget, Target
from dspark.parallel.group import RankGroup
from dspark.sampling.request_shards import owner_of
from dspark.sampling.target_shards import Shards
from dspark_spark.ranks.plans import (
    CachePlan,
    CopyRows,
    Forward,
    FreeSlot,
    NewCache,
    RestoreRows,
    RestoreState,
    SaveRows,
    SaveState,
)

VOCABULARY = "vocabulary"
REPLICATED = "replicated"
REQUESTS = "requests"


class Rank:
    """One tensor-parallel rank, with its share of the `model`.

    `sampler` says who computes which logits: each rank a range of token ids (`vocabulary`), rank 0 all of them
    (`replicated`), or each rank the full logits of its slots (`requests`).

    `best` holds the argmax of each row of the last pass, or -1 where the maximum is not finite. It is computed with the
    pass, so that greedy requests need no further plan.
    """

    def __init__(self, group: RankGroup, model: Target, vocab: int, sampler: str) -> None:
        self.group = group
        self.model = model
        self.vocab = vocab
        self.sampler = sampler
        self.caches: list[Any] = []
        self.saved: dict[int, Any] = {}
        self.best: list[int] = []
        self._even = Shards.even(vocab, group.size)
        self._whole_on = [Shards((0,) * (rank + 1) + (vocab,) * (group.size - rank)) for rank in range(group.size)]
        self._shards: list[Shards] = []
        self._local_rows: dict[int, int] = {}  # index into `_logits`, for each row that this rank has a part of
        self._logits: Logits | DeviceLogits = np.empty((0, 0), np.float32)
        self._nothing = np.empty(0, np.float32)

    def change_cache(self, plan: CachePlan) -> None:
        rows = cast(SavingTarget, self.model)
        states = cast(RecurrentTarget, self.model)
        for name in plan.gone if isinstance(plan, SaveRows | SaveState) else ():
            del self.saved[name]
        match plan:
            case NewCache(slots, length, pool):
                self.caches.append(self.model.new_cache(slots, length, pool))
            case CopyRows(cache, source, slot, count, start):
                self.model.copy_kv(self.caches[cache], source, slot, count, start)
            case FreeSlot(cache, slot, keep):
                self.model.free_slot(self.caches[cache], slot, keep)
            case SaveRows(cache, slot, count, start, name):
                self.saved[name] = rows.save_kv(self.caches[cache], slot, count, start)
            case RestoreRows(cache, name, slot, count, start):
                rows.restore_kv(self.caches[cache], self.saved[name], slot, count, start)
            case SaveState(cache, slot, position, name):
                self.saved[name] = states.save_state(self.caches[cache], slot, position)
            case RestoreState(cache, name, slot):
                states.restore_state(self.caches[cache], self.saved[name], slot)

    def forward(self, plan: Forward, tap_layers: Sequence[int] = ()) -> ForwardResult:
        """The pass over this rank's share; the result has only its own logits."""
        if self.sampler == REQUESTS:
            slots = [segment.slot for segment in plan.segments for _ in segment.tokens]
            self._shards = [self._whole_on[owner_of(slots[row], self.group.size)] for row in plan.logit_rows]
        else:
            self._shards = [self._even if self.sampler == VOCABULARY else self._whole_on[0]] * len(plan.logit_rows)
        local = [index for index, shards in enumerate(self._shards) if shards.of(self.group.rank)]
        result = self.model.forward(
            self.caches[plan.cache],
            plan.segments,
            tap_layers=tap_layers,
            logit_rows=[plan.logit_rows[i] for i in local],
        )
        if self.sampler != REPLICATED:
            self._local_rows = {row: place for place, row in enumerate(local)}
            self._logits = result.logits
            self._find_best()
        self.group.check()  # an aborted NCCL call returns garbage and no error
        return result

    def part(self, row: int) -> tuple[Shards, Logits]:
        """Who holds which logits of a row of the last pass, and this rank's."""
        if (place := self._local_rows.get(row)) is None:
            return self._shards[row], self._nothing
        logits = self._logits
        return self._shards[row], logits.fetch_rows([place])[0] if isinstance(logits, DeviceLogits) else logits[place]

    def expect(self, rows: Iterable[int]) -> None:
        """The parts of these rows will be read: those on a GPU come in one copy."""
        if isinstance(self._logits, DeviceLogits):
            self._logits.fetch_rows([self._local_rows[row] for row in rows if row in self._local_rows])

    def fetch(self, rows: Sequence[int]) -> Logits:
        self.expect(rows)
        whole = np.empty((len(rows), self.vocab), np.float32)
        for row, out in zip(rows, whole, strict=True):
            shards, local = self.part(row)
            spans = [shards.of(rank) for rank in range(self.group.size)]
            out[: local.size] = local
            for span, part in zip(spans, self.group.all_gather(out[: max(map(len, spans))]), strict=True):
                out[span.start : span.stop] = part[: len(span)]
        return whole

    def _find_best(self) -> None:
        local = np.full((len(self._shards), 2), -np.inf)
        for row, place in self._local_rows.items():
            if isinstance(logits := self._logits, DeviceLogits):
                best = logits.best[place]
                peak = logits.peaks[place]
            else:
                best = int(logits[place].argmax())
                peak = logits[place, best]
            local[row] = peak, self._shards[row].bounds[self.group.rank] + best
        peaks = self.group.all_gather(local)
        # argmax takes a NaN for the maximum, and of equals the first: the lowest rank, which has the lowest ids.
        winners = peaks[peaks[:, :, 0].argmax(axis=0), np.arange(len(local))]
        self.best = [int(token) if math.isfinite(peak) else -1 for peak, token in winners.tolist()]
