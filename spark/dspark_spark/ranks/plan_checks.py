"""Checks rank 0's plans before another rank runs them, since rank 0 may be somebody else's machine.

A *plan* is a message that tells every rank to run a forward pass or a KV cache operation (see `plans`). A *slot* is one
request's region of a KV cache, and a *segment* is its consecutive tokens in a pass.

An admitted plan addresses only slots, positions and tokens that exist, and keeps the rank within its memory budget.
"""

import math

from msgspec import Struct

from dspark.models.description import PANEL, ModelDescription
from dspark.models.segments import Segment
from dspark_spark.ranks import plans

MAX_CACHES = 16
"""The most KV caches at once. A server has one for its requests, and a few small ones for timing passes."""
_ACTIVATION_WIDTHS = 8
"""An estimate of a token's activations during a pass, in multiples of the hidden size."""
_MIN_SAVED_BYTES = 4096
"""The least memory that is charged for an offloaded piece, so that a flood of empty pieces exceeds the budget too."""


class PlanError(ValueError):
    """A plan that this rank refuses."""


class _CacheUse(Struct):
    slot_tokens: int
    written: list[int]
    """The number of positions of each slot that were written and not freed."""


def _require(condition: bool, defect: str) -> None:
    if not condition:
        raise PlanError(f"rank 0 has sent a plan with {defect}")


class PlanChecker:
    """Checks plans, and tracks the memory that they have made this rank allocate.

    `share` describes this rank's part of the model, and `vocab` is the size of the whole vocabulary. `max_bytes` is the
    budget for KV caches, offloaded prefixes and a pass's buffers.
    """

    def __init__(self, share: ModelDescription, vocab: int, max_bytes: float = math.inf) -> None:
        self._share = share
        self._vocab = vocab
        self._max_bytes = max_bytes
        self._caches: dict[int, _CacheUse] = {}
        self._saved_bytes: dict[int, int] = {}
        self._logit_rows = 0
        self._rounds: plans.BeginRounds | None = None

    def admit(self, plan: plans.Plan) -> None:
        """Record a plan that is about to run. Raises PlanError."""
        transient_bytes = 0
        match plan:
            case plans.Forward():
                transient_bytes = self._admit_pass(plan)
            case plans.Answer(queries):
                self._check_rows([query.row for query in queries])
            case plans.Fetch(rows):
                self._check_rows(rows)
            case plans.Distribute(restore, sizes):
                self._admit_restore(restore)
                transient_bytes = max(map(sum, sizes), default=0)
            case plans.Collect(name):
                _require(name in self._saved_bytes, "an unknown prefix")
            case plans.FitPool() | plans.BeginRounds() | plans.Round():
                self._admit_gpu_plan(plan)
            case plans.GatherExchangeTimes() | plans.ReloadWeights():
                pass
            case _:
                self._admit_cache_change(plan)
        needed_bytes = self._count_bytes() + transient_bytes
        if needed_bytes > self._max_bytes:
            raise PlanError(
                f"rank 0 needs {needed_bytes / 2**30:.2f} GiB for caches on this machine, which allows "
                f"{self._max_bytes / 2**30:.2f}: give the server a smaller --kv-cache-tokens or --prefix-cache-gib"
            )

    def _admit_gpu_plan(self, plan: plans.GpuPlan) -> None:
        _require(self._share.is_paged, "work for another engine")
        if isinstance(plan, plans.BeginRounds):
            self._require_positions(plan.cache, slot=0)
            self._rounds = plan
        elif isinstance(plan, plans.Round):
            if self._rounds is None:
                raise PlanError("rank 0 has sent a round before its buffers")
            tokens = self._admit_segments(self._rounds.cache, plan.segments)
            _require(tokens <= plan.token_count <= self._rounds.max_pass_tokens, "a pass of the wrong size")

    def _admit_cache_change(self, plan: plans.CachePlan) -> None:
        match plan:
            case plans.NewCache(cache, slots, length, _, gone):
                for name in gone:
                    _require(self._caches.pop(name, None) is not None, "an unknown KV cache")
                self._caches[cache] = _CacheUse(length, [0] * slots)
                _require(len(self._caches) <= MAX_CACHES, f"more than {MAX_CACHES} KV caches")
            case plans.CopyRows(cache, source, slot, count, start):
                self._require_positions(cache, source, start, count)
                self._record_write(cache, slot, start, count)
            case plans.FreeSlot(cache, slot, keep):
                written = self._require_positions(cache, slot).written
                written[slot] = min(written[slot], keep)
            case plans.SaveRows(cache, slot, count, start):
                self._require_positions(cache, slot, start, count)
                self._record_save(plan, PANEL * math.ceil((count - start) / PANEL) * self._share.position_bytes)
            case plans.SaveState(cache, slot, position):
                _require(self._share.saves_states, "a state, which this model does not have")
                self._require_positions(cache, slot, 0, position)
                self._record_save(plan, self._share.state_bytes(position))
            case plans.RestoreRows() | plans.RestoreState():
                _require(plan.name in self._saved_bytes, "an unknown prefix")
                self._admit_restore(plan)

    def _admit_restore(self, plan: plans.RestoreRows | plans.RestoreState) -> None:
        if isinstance(plan, plans.RestoreRows):
            self._record_write(plan.cache, plan.slot, plan.start, plan.count)
        else:
            _require(self._share.saves_states, "a state, which this model does not have")
            self._require_positions(plan.cache, plan.slot)

    def _admit_pass(self, plan: plans.Forward) -> int:
        """Check a pass, and return an estimate of the bytes of its activations and logits."""
        tokens = self._admit_segments(plan.cache, plan.segments)
        rows = plan.logit_rows
        _require(len(rows) <= tokens and max(rows, default=0) < tokens, "logits outside its pass")
        self._logit_rows = len(rows)
        activation_count = tokens * _ACTIVATION_WIDTHS * self._share.hidden_size
        return 4 * (activation_count + len(rows) * self._share.vocab_size)  # fp32

    def _admit_segments(self, cache: int, segments: list[Segment]) -> int:
        """Check the segments of a pass, and return their number of tokens."""
        _require(len({segment.slot for segment in segments}) == len(segments), "two segments for one slot")
        for segment in segments:
            self._admit_segment(cache, segment)
        return sum(len(segment.tokens) for segment in segments)

    def _admit_segment(self, cache: int, segment: Segment) -> None:
        tokens = segment.tokens
        _require(len(tokens) > 0 and 0 <= min(tokens) <= max(tokens) < self._vocab, "no valid tokens")
        _require(segment.tree is None, "a token tree")
        _require(not segment.images or self._share.takes_images, "images, which ranks do not take")
        previous_end = 0
        for span in segment.images:
            _require(min(span.grid_width, span.grid_height) > 0 and span.start >= previous_end, "invalid image spans")
            self._require_positions(cache, segment.slot, span.start, span.end)
            previous_end = span.end
        self._record_write(cache, segment.slot, segment.start, segment.start + len(tokens))

    def _check_rows(self, rows: list[int]) -> None:
        _require(len(rows) <= self._logit_rows and max(rows, default=-1) < self._logit_rows, "logits outside its pass")

    def _require_positions(self, cache: int, slot: int, start: int = 0, stop: int = 0) -> _CacheUse:
        """Return the record of a cache. Raises PlanError unless it has the positions [start, stop) of this slot."""
        _require(cache in self._caches, "an unknown KV cache")
        use = self._caches[cache]
        _require(0 <= slot < len(use.written), "an unknown slot")
        _require(0 <= start <= stop <= use.slot_tokens, "positions outside a slot")
        return use

    def _record_write(self, cache: int, slot: int, start: int, stop: int) -> None:
        written = self._require_positions(cache, slot, start, stop).written
        written[slot] = max(written[slot], stop)

    def _record_save(self, plan: plans.SaveRows | plans.SaveState, size_bytes: int) -> None:
        for name in plan.gone:
            _require(self._saved_bytes.pop(name, None) is not None, "an unknown prefix")
        self._saved_bytes[plan.name] = max(size_bytes, _MIN_SAVED_BYTES)

    def _count_bytes(self) -> int:
        share = self._share
        total_bytes = sum(self._saved_bytes.values())
        for use in self._caches.values():
            slots = len(use.written)
            positions = sum(use.written) if share.cache_grows else slots * use.slot_tokens
            total_bytes += positions * share.position_bytes + slots * share.slot_bytes
        return total_bytes
