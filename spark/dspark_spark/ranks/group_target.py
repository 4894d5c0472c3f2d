"""A Spark group as one `segments.Target`: rank 0's engine calls it, and the other ranks follow."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import cast
from weakref import WeakValueDictionary

from msgspec.msgpack import Decoder

from dspark.models.config import DecoderConfig
from dspark.models.engines.shares import Share
from dspark.models.segments import ForwardResult, Logits, SavingTarget, Segment, Target, WindowTarget
from dspark.parallel.group import RankGroup
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import BlockStates
from dspark.sampling.verify import Verdict, verify_greedy
from dspark.startup.speculative import RejectionMethod
from dspark_proto import Lane
from dspark_spark.engine.split_logits import Round, SplitLogits
from dspark_spark.ranks import judging
from dspark_spark.ranks.plans import (
    CachePlan,
    Case,
    CopyRows,
    Fetch,
    Forward,
    FreeSlot,
    Judge,
    Load,
    NewCache,
    Plan,
    RestoreRows,
    RestoreState,
    Rule,
    SaveRows,
    SaveState,
)
from dspark_spark.ranks.rank import REPLICATED, VOCABULARY, Rank

Loader = Callable[[int, Share], Target]
"""A function that loads a rank's share of the model, for a given number of positions."""


def lead(group: RankGroup, config: DecoderConfig, sampler: str, load: Loader, positions: int) -> Target:
    """Load the target on rank 0, and return it once all ranks have loaded and computed one token's logits."""
    with group.together(Load(positions)):
        rank = _load(group, config, sampler, load, positions)
    target = GroupTarget(rank, config.vocab_size)
    target.forward(target.new_cache(1, 1), [Segment(0, 0, [0])])
    return target


def follow(group: RankGroup, config: DecoderConfig, sampler: str, load: Loader) -> None:
    """Load the target on a rank other than 0, and run rank 0's plans until it stops. Raises GroupBrokenError."""
    with group.following():
        first = next(group.plans(Decoder(Load)), None)
        if first is None:
            return
        rank = _load(group, config, sampler, load, first.max_positions)
        for plan in group.plans(Decoder(Plan)):
            if isinstance(plan, Forward):
                rank.forward(plan)
            elif isinstance(plan, Judge):
                judging.judge(rank, plan.cases)
            elif isinstance(plan, Fetch):
                rank.fetch(plan.rows)
            else:
                rank.change_cache(plan)


def _load(group: RankGroup, config: DecoderConfig, sampler: str, load: Loader, positions: int) -> Rank:
    model = load(positions, Share.of(config, group, whole_head=sampler != VOCABULARY))
    group.start()
    return Rank(group, model, config.vocab_size, sampler)


@dataclass(frozen=True)
class _Saved:
    """A handle to the KV shards that the ranks have offloaded. They free them at the first save after it is deleted."""

    name: int


class GroupTarget:
    """A `SavingTarget` and a `WindowTarget`. Every method raises GroupBrokenError once a rank has failed."""

    def __init__(self, rank: Rank, vocab_size: int) -> None:
        shard = rank.model.description
        self._rank = rank
        state_bytes = rank.group.size * shard.saved_state_bytes
        self.description = replace(shard, vocab_size=vocab_size, saved_state_bytes=state_bytes, layout="")
        self._saved: WeakValueDictionary[int, _Saved] = WeakValueDictionary()
        self._saves = 0

    def check(self) -> None:
        """Raise GroupBrokenError if a rank has failed."""
        self._rank.group.check()

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> int:
        self._change(NewCache(slots, length, pool))
        return len(self._rank.caches) - 1

    def copy_kv(self, cache: int, source: int, slot: int, count: int, start: int = 0) -> None:
        self._change(CopyRows(cache, source, slot, count, start))

    def saved_bytes(self, cache: int, count: int) -> int:
        """Return the size of `count` offloaded KV entries, summed over all ranks."""
        rank = self._rank
        return rank.group.size * cast(SavingTarget, rank.model).saved_bytes(rank.caches[cache], count)

    def save_kv(self, cache: int, slot: int, count: int, start: int = 0) -> _Saved:
        return self._save(partial(SaveRows, cache, slot, count, start))

    def restore_kv(self, cache: int, saved: _Saved, slot: int, count: int, start: int = 0) -> None:
        self._change(RestoreRows(cache, saved.name, slot, count, start))

    def save_state(self, cache: int, slot: int, position: int) -> _Saved:
        return self._save(partial(SaveState, cache, slot, position))

    def restore_state(self, cache: int, state: _Saved, slot: int) -> None:
        self._change(RestoreState(cache, state.name, slot))

    def starts(self, cache: int, slot: int) -> range:
        """Return rank 0's answer, which is the same on all ranks."""
        return cast(WindowTarget, self._rank.model).starts(self._rank.caches[cache], slot)

    def free_slot(self, cache: int, slot: int, keep: int = 0) -> None:
        self._change(FreeSlot(cache, slot, keep))

    def forward(
        self,
        cache: int,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        """The logits are `SplitLogits`, unless rank 0 computes all of them."""
        rows = range(sum(len(segment.tokens) for segment in segments)) if logit_rows is None else logit_rows
        plan = Forward(cache, list(segments), list(rows))
        with self._rank.group.together(plan):
            result = self._rank.forward(plan, tap_layers)
        if self._rank.sampler == REPLICATED:
            return result
        return ForwardResult(cast(Logits, _Rows(self._rank, range(len(rows)))), result.taps)

    def _save(self, plan: Callable[[int, list[int]], CachePlan]) -> _Saved:
        self._saves += 1
        self._change(plan(self._saves, [name for name in self._rank.saved if name not in self._saved]))
        saved = self._saved[self._saves] = _Saved(self._saves)
        return saved

    def _change(self, plan: CachePlan) -> None:
        with self._rank.group.together(plan):
            self._rank.change_cache(plan)


@dataclass(frozen=True)
class _Rows(SplitLogits):
    rank: Rank
    rows: range

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int | slice) -> SplitLogits | Logits:
        if isinstance(index, slice):
            return replace(self, rows=self.rows[index])
        return cast(Logits, self._fetch([self.rows[index]])[0])

    def __array__(self, dtype: object = None, copy: bool | None = None) -> Logits:
        return self._fetch(list(self.rows))

    def verify(self, rounds: Sequence[Round], method: RejectionMethod) -> dict[int, Verdict | None]:
        verdicts: dict[int, Verdict | None] = {}
        cases = []
        states = []
        for sequence, proposal, row in rounds:
            drafts = proposal.tokens if proposal else []
            first = self.rows[row]
            if sequence.greedy and sequence.edits is None:
                best = self.rank.best[first : first + len(drafts) + 1]
                verdicts[sequence.slot] = None if -1 in best else verify_greedy(best, drafts)
                continue
            if sequence.policy.needs_whole_row:  # without a verdict, the step fetches the rows
                continue
            with suppress(GrammarError):
                states.append(BlockStates(sequence.edit_state(), drafts))
                cases.append(_case((sequence, proposal, first), method))
        if cases:
            with self.rank.group.together(Judge(cases)):
                verdicts |= zip((case.slot for case in cases), judging.judge(self.rank, cases, states), strict=True)
        return verdicts

    def _fetch(self, rows: list[int]) -> Logits:
        with self.rank.group.together(Fetch(rows)):
            return self.rank.fetch(rows)


def _case(round_: Round, method: RejectionMethod) -> Case:
    sequence, proposal, first_row = round_
    rule: Rule = "greedy" if sequence.greedy else "match"  # without drafts, "match" is a plain sample of the target
    q = []
    if proposal is not None and not sequence.greedy and sequence.lane is not Lane.MATCH:
        rule = "block" if method == "block" else "token"
        q = [(row.ids.tobytes(), row.counts.tobytes()) for row in proposal.rows]
    return Case(
        sequence.slot,
        first_row,
        rule,
        sequence.policy,
        sequence.edits is not None,
        sequence.keys(),
        sequence.anchor_position,
        proposal.tokens if proposal else [],
        q,
    )
