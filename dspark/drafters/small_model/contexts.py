"""The KV cache and the prefix cache of a draft model.

- A slot's *context* is its request's committed text.
- A *line* is one sequence in the model's KV cache, with the tokens that it was computed for: committed, drafted or only
  guessed. A context's *backlog* is the tokens that its line still lacks.
- A *scope* is the set of requests that may share prefixes.

There is no explicit rollback: a pass begins where the line and the wanted text diverge. A line keeps its tokens after
its request has ended, and a new context starts from the longest matching prefix in any line of the same scope.

A model with a recurrent state can begin a pass only near the end of a line, or at a checkpoint of its state. Its state
never absorbs more than the committed text, so that a whole round can be rolled back, and it saves checkpoints where
chat messages end. The same holds for a model with only sliding windows, once a line has outgrown their ring buffer.

There are only as many lines as slots, and nothing is offloaded. The free line with the lowest length divided by its age
is evicted first.
"""

from collections.abc import Collection, Hashable, Sequence
from operator import itemgetter
from typing import Any, Protocol, cast

from msgspec import Struct

from dspark.drafters.small_model.branches import MAX_TREE_TOKENS, DraftTreeBranches
from dspark.models.message_ends import message_ends
from dspark.models.rollback import RollbackTracker
from dspark.models.segments import ForwardResult, Logits, RecurrentTarget, Segment
from dspark.process.hardware.device_health import try_kv_transfer

MAX_STATES_PER_LINE = 3
"""The maximum number of state checkpoints in a line."""
_COMPARE_CHUNK = 64
_DRAFT_MARGIN = 64
"""An upper bound on the drafted and guessed tokens that a line holds after its text, apart from a tree."""


class DraftingModel(Protocol):
    """The part of a `Target` that drafting uses."""

    def new_cache(self, slots: int, length: int) -> Any: ...

    def copy_kv(self, cache: Any, source: int, slot: int, count: int) -> None: ...

    def forward(
        self, cache: Any, segments: Sequence[Segment], *, logit_rows: Sequence[int] | None = None
    ) -> ForwardResult: ...


class PoolingModel(DraftingModel, Protocol):
    """A `DraftingModel` whose slots share a KV pool of `pool` tokens. `free_slot` frees all but `keep` entries."""

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> Any: ...

    def free_slot(self, cache: Any, slot: int, keep: int = 0) -> None: ...


class _Line(Struct, eq=False):
    """One sequence of the KV cache."""

    number: int
    scope: Hashable = None
    tokens: list[int] = []
    states: dict[int, Any] = {}
    """The state checkpoints by position, least recently used first. Lines with the same prefix share them."""
    written: int = 0
    """The number of positions that occupy memory in the KV pool."""
    opened_count_when_freed: int = 0
    """The number of contexts that had been opened when the line was last freed."""
    branches: DraftTreeBranches | None = None
    """The token tree that follows `tokens` in the KV cache, until the line's next ordinary pass."""


class _Context(Struct):
    """The committed text of one slot. It has no `line` until something is computed."""

    scope: Hashable
    text: list[int] = []
    line: _Line | None = None
    matched: int = 0
    """The number of leading tokens that are known to be equal in the text and the line."""
    checkpoints: list[int] = []
    """The ascending positions where a state should be saved, as chosen for a text of `planned_length` tokens."""
    planned_length: int = 0


class ModelContexts:
    """Runs a model for `slots` contexts, each of at most `capacity` positions including its drafts.

    `rollback` is the most positions at a line's end that a pass may replace, or None for any number.
    `window` is the sliding window if that is the model's whole state, or 0.
    `copies_prefixes` says that the model can copy KV entries. `eos_ids` end messages, where states are saved, and are
    None unless the model `saves_states`.

    `pool` is the size of the KV pool in tokens, and needs a `PoolingModel`. Lines without a context are evicted when
    the pool is full. `tree_capacity` is the length of a line with its token tree, or 0 if the model computes no trees.
    """

    def __init__(
        self,
        model: DraftingModel,
        slots: int,
        capacity: int,
        *,
        rollback: int | None = None,
        window: int = 0,
        copies_prefixes: bool = True,
        eos_ids: Collection[int] | None = None,
        pool: int | None = None,
        tree_capacity: int = 0,
    ) -> None:
        self.capacity = capacity
        self.tree_capacity = tree_capacity
        line_length = max(capacity, tree_capacity)
        self.rollback = capacity if rollback is None else rollback
        self._copies_prefixes = copies_prefixes
        self._model = model
        self._pool = pool
        if pool is None:
            self.cache = model.new_cache(slots, line_length)
        else:
            self.cache = cast(PoolingModel, model).new_cache(slots, line_length, pool + slots * _DRAFT_MARGIN)
        self._tracker = None if rollback is None else RollbackTracker(slots, rollback, window)
        self._window = window
        self._eos_ids = None if eos_ids is None else frozenset(eos_ids)
        self._lines = [_Line(number) for number in range(slots)]
        self._free_lines = list(self._lines)  # the line that has been free for longest comes first
        self._contexts: dict[int, _Context] = {}
        self._opened_count = 0

    def open(self, slot: int, scope: Hashable) -> None:
        self.close(slot)
        self._contexts[slot] = _Context(scope)
        self._opened_count += 1

    def close(self, slot: int) -> None:
        context = self._contexts.pop(slot, None)
        if context is not None and context.line is not None:
            context.line.branches = None
            context.line.opened_count_when_freed = self._opened_count
            self._free_lines.append(context.line)

    def text(self, slot: int) -> list[int]:
        """Return the slot's list of committed tokens, to which the caller appends."""
        return self._contexts[slot].text

    def note_text_rewritten(self, slot: int) -> None:
        """Note that the caller has changed the text other than by appending to it."""
        self._contexts[slot].matched = self._contexts[slot].planned_length = 0

    def backlog(self, slot: int) -> int:
        """Return the number of committed tokens that are not in the KV cache yet."""
        context = self._contexts[slot]
        if context.line is None:
            return len(context.text) - self._longest_prefix(context)[1]
        context.matched = _common_length(context.line.tokens, context.text, context.matched)
        return len(context.text) - self._resume_position(context.line, context.matched)

    def reserve_line(self, slot: int) -> int:
        """Give the context its line now, before another context takes it. Return the number of cached tokens."""
        self._assign_line(self._contexts[slot])
        return len(self.text(slot)) - self.backlog(slot)

    def compute(self, slot: int, count: int) -> None:
        """Prefill up to `count` tokens of the backlog, stopping at the next checkpoint."""
        context = self._contexts[slot]
        line = self._assign_line(context)
        start = context.matched = self._roll_back(line, _common_length(line.tokens, context.text, context.matched))
        end = min([start + count, *self._due_checkpoints(context, line, start)[:1]])
        self._run([_segment(context, line, start, context.text[start:end])], logit_rows=[])
        if context.checkpoints[:1] == [end]:
            self._save_state(line, context.checkpoints.pop(0))

    def logits(self, tails: Sequence[tuple[int, Sequence[int]]], counts: Sequence[int] = ()) -> ForwardResult:
        """Run one pass over `tails`, each a slot and the tokens after its text.

        The result has the logits after each tail's last token, or after as many last tokens as `counts` says.
        """
        segments = []
        logit_rows = list[int]()
        row_count = 0
        for (slot, tail), logit_count in zip(tails, counts or [1] * len(tails), strict=True):
            context = self._contexts[slot]
            line = self._assign_line(context)
            # A state can be saved only at the end of a pass, so first prefill up to each checkpoint that is due.
            while self._eos_ids is not None and self._due_checkpoints(
                context, line, len(context.text) - self.backlog(slot)
            ):
                self.compute(slot, len(context.text))
            matched_count = min(context.matched, len(context.text) + len(tail) - logit_count)
            unmatched_tokens = [*context.text[matched_count:], *tail]
            # The last `logit_count` tokens give the logits, so they are computed even if the cache has them.
            cached_count = min(
                _common_length(line.tokens[matched_count:], unmatched_tokens), len(unmatched_tokens) - logit_count
            )
            start = self._roll_back(line, matched_count + cached_count)
            if start < matched_count + cached_count:  # The line had to resume from an earlier checkpoint, or from 0.
                matched_count = 0
                cached_count = start
                unmatched_tokens = [*context.text, *tail]
            context.matched = min(matched_count + cached_count, len(context.text))
            segments.append(_segment(context, line, matched_count + cached_count, unmatched_tokens[cached_count:]))
            row_count += len(unmatched_tokens) - cached_count
            logit_rows += range(row_count - logit_count, row_count)
        return self._run(segments, logit_rows)

    def branch_logits(self, slot: int, paths: Sequence[tuple[tuple[int, ...], int]], max_rows: int) -> list[Logits]:
        """Run one pass that adds `paths` to the token tree after a text without a backlog.

        Each path comes with the number of its last tokens whose logits are wanted. Return those logits for as many
        leading paths as fit: into the tree, and except for the first, into a pass of `max_rows` tokens.
        """
        context = self._contexts[slot]
        line = self._assign_line(context)
        branches = line.branches
        if branches is None or branches.text_length != len(context.text):
            branches = DraftTreeBranches(len(context.text), line.tokens[len(context.text) :])
        start = branches.end
        max_end = min(self.tree_capacity, len(line.tokens) + MAX_TREE_TOKENS)
        tokens: list[int] = []
        logit_rows: list[int] = []
        logit_slices = []
        for path, logit_count in paths:
            new_tokens = branches.count_new_tokens(path, logit_count)
            if branches.end + new_tokens > max_end or (tokens and len(tokens) + new_tokens > max_rows):
                break
            branches.add(path, new_tokens)
            tokens += path[-new_tokens:]
            logit_slices.append(slice(len(logit_rows), len(logit_rows) + logit_count))
            logit_rows += range(len(tokens) - logit_count, len(tokens))
        if not tokens:
            return []
        if self._pool is not None:
            self._evict_for({line: branches.end})
        line.branches = None  # a pass that fails leaves no tree
        segment = Segment(line.number, start, tokens, tree=branches.describe())
        logits = self._model.forward(self.cache, [segment], logit_rows=logit_rows).logits
        line.branches = branches
        return [logits[rows] for rows in logit_slices]

    def rewind(self, slots: Sequence[int]) -> list[int]:
        """Bring each slot's line to just before its text's last token, and return the lines' numbers.

        This prepares passes that the caller runs itself, and then reports with `record_computed`.
        """
        contexts = [self._contexts[slot] for slot in slots]
        lines = list(map(self._assign_line, contexts))
        segments = []
        for context, line in zip(contexts, lines, strict=True):
            end = max(len(context.text) - 1, 0)
            start = context.matched = min(_common_length(line.tokens, context.text, context.matched), end)
            del line.tokens[start:]
            if start < end:
                segments.append(Segment(line.number, start, context.text[start:end]))
        if segments:
            self._run(segments, logit_rows=[])
        return [line.number for line in lines]

    def record_computed(self, slot: int, tokens: Sequence[int]) -> None:
        """Record that the caller's passes have computed the rest of the text, and `tokens` after it."""
        context = self._contexts[slot]
        line = self._assign_line(context)
        line.tokens += [*context.text[len(line.tokens) :], *tokens]

    def _resume_position(self, line: _Line, start: int) -> int:
        """Return `start` if the line can be rolled back that far, or else the last checkpoint up to it, or 0."""
        if self._tracker is None or self._tracker.allows(line.number, start):
            return start
        return _last_checkpoint(line, start)

    def _roll_back(self, line: _Line, position: int) -> int:
        """Prepare a pass from `_resume_position`, and return that position, or 0 if its state cannot be restored."""
        if self._tracker is None or self._tracker.allows(line.number, position):
            return position
        self._tracker.reset(line.number)
        start = _last_checkpoint(line, position)
        model = cast(RecurrentTarget, self._model)
        if start and not try_kv_transfer(model.restore_state, self.cache, line.states[start], line.number):
            start = 0
            line.states = {}
        self._tracker.record_restore(line.number, start)
        return start

    def _due_checkpoints(self, context: _Context, line: _Line, start: int) -> list[int]:
        """Return the positions after `start` where a state should be saved.

        They are chosen for a new text, and again whenever another message has ended.
        """
        if self._eos_ids is None:
            return []
        if not context.planned_length or not self._eos_ids.isdisjoint(context.text[context.planned_length :]):
            context.checkpoints = message_ends(context.text, self._eos_ids)
            line.states |= {
                position: line.states.pop(position) for position in context.checkpoints if position in line.states
            }
        context.planned_length = len(context.text)
        context.checkpoints = [position for position in context.checkpoints if position > start]
        return context.checkpoints

    def _save_state(self, line: _Line, position: int) -> None:
        while len(line.states) >= MAX_STATES_PER_LINE:
            del line.states[next(iter(line.states))]
        state = try_kv_transfer(cast(RecurrentTarget, self._model).save_state, self.cache, line.number, position)
        if state is not None:
            line.states[position] = state

    def _run(self, segments: Sequence[Segment], logit_rows: list[int]) -> ForwardResult:
        """Run one pass. A line records its new tokens only after the pass has succeeded."""
        for segment in segments:
            del self._lines[segment.slot].tokens[segment.start :]
            self._lines[segment.slot].branches = None
        if self._pool is not None:
            self._evict_for({self._lines[segment.slot]: segment.start + len(segment.tokens) for segment in segments})
        if self._tracker is None:
            result = self._model.forward(self.cache, segments, logit_rows=logit_rows)
        else:
            result = self._run_with_recurrent_states(self._tracker, segments, logit_rows)
        for segment in segments:
            self._lines[segment.slot].tokens += segment.tokens
        return result

    def _evict_for(self, ends: dict[_Line, int]) -> None:
        """Evict KV entries until the pool lets each line in `ends` grow to its given length.

        Free lines are evicted first, and then what earlier texts have left beyond the ends of the other lines.
        """
        for line, end in ends.items():
            line.written = max(line.written, end)
        shortfall = sum(line.written for line in self._lines) - (self._pool or 0)
        if shortfall <= 0:
            return
        for line in (*sorted(self._free_lines, key=self._eviction_cost), *self._lines):
            is_free = line in self._free_lines and line not in ends
            kept_tokens = 0 if is_free else len(line.tokens)
            if line.branches is not None:
                kept_tokens = line.branches.end
            evictable_tokens = line.written - max(kept_tokens, ends.get(line, 0))
            if evictable_tokens <= (0 if is_free else _DRAFT_MARGIN):
                continue
            cast(PoolingModel, self._model).free_slot(self.cache, line.number, kept_tokens)
            line.written -= evictable_tokens
            if is_free:
                line.tokens = []
                line.states = {}
                if self._tracker is not None:
                    self._tracker.reset(line.number)
            shortfall -= evictable_tokens
            if shortfall <= 0:
                return

    def _run_with_recurrent_states(
        self, tracker: RollbackTracker, segments: Sequence[Segment], logit_rows: list[int]
    ) -> ForwardResult:
        advances = tracker.plan(segments)
        for segment in segments:
            line = self._lines[segment.slot]
            line.states = {position: state for position, state in line.states.items() if position <= segment.start}
            tracker.reset(segment.slot)  # a pass that fails leaves no state
        result = self._model.forward(self.cache, segments, logit_rows=logit_rows)
        tracker.commit(segments, advances)
        return result

    def _assign_line(self, context: _Context) -> _Line:
        """Return the context's line, assigning one if it has none.

        A free line that the text continues is taken over. From any other line, the matching prefix is copied.
        """
        if context.line is None:
            source, prefix_length = self._longest_prefix(context)
            continues_source = prefix_length and source in self._free_lines and 2 * prefix_length >= len(source.tokens)
            line = source if continues_source else min(self._free_lines, key=self._eviction_cost)
            if line is not source or not prefix_length:
                if self._window and prefix_length > _last_checkpoint(source, prefix_length):
                    self._save_state(source, prefix_length)
                prefix_length = prefix_length if self._tracker is None else _last_checkpoint(source, prefix_length)
                line.scope = context.scope
                line.tokens = []
                line.states = {}
                if self._tracker is not None:
                    self._tracker.reset(line.number)
                if prefix_length and self._pool is not None:
                    self._evict_for({source: 0, line: prefix_length})
                if prefix_length and try_kv_transfer(
                    self._model.copy_kv, self.cache, source.number, line.number, prefix_length
                ):
                    line.tokens = context.text[:prefix_length]
                    line.states = {
                        position: state for position, state in source.states.items() if position <= prefix_length
                    }
                prefix_length = len(line.tokens)
            self._free_lines.remove(line)
            context.line = line
            context.matched = prefix_length
        return context.line

    def _eviction_cost(self, line: _Line) -> float:
        """Return a free line's tokens over its age, so that a long chat outlasts short side requests."""
        return len(line.tokens) / (1 + self._opened_count - line.opened_count_when_freed)

    def _longest_prefix(self, context: _Context) -> tuple[_Line, int]:
        if not self._copies_prefixes:
            return self._lines[0], 0
        return max(((line, self._reusable_tokens(line, context)) for line in self._lines), key=itemgetter(1))

    def _reusable_tokens(self, line: _Line, context: _Context) -> int:
        """Return how many leading tokens of `line` the context could reuse.

        The recurrent state at the end of a line serves only a context that takes the line over. A sliding window can
        also be copied.
        """
        count = _common_length(line.tokens, context.text) if line.scope == context.scope else 0
        if self._tracker is None:
            return count
        if line in self._free_lines or self._window:
            return self._resume_position(line, count)
        return _last_checkpoint(line, count)


def _segment(context: _Context, line: _Line, start: int, tokens: Sequence[int]) -> Segment:
    """Build a segment whose rollback floor lies before the text's last token.

    A drafter with another tokenizer may compute that token again, to get the logits after it.
    """
    return Segment(line.number, start, tokens, max(0, min(len(context.text) - 1, start + len(tokens))))


def _last_checkpoint(line: _Line, count: int) -> int:
    """Return the last position up to `count` that has a saved state, or 0."""
    return max((position for position in line.states if position <= count), default=0)


def _common_length(first: list[int], second: list[int], start: int = 0) -> int:
    """Return the length of the common prefix of two lists that are known to be equal before `start`."""
    end = min(len(first), len(second))
    while (
        start + _COMPARE_CHUNK <= end
        and first[start : start + _COMPARE_CHUNK] == second[start : start + _COMPARE_CHUNK]
    ):
        start += _COMPARE_CHUNK
    while start < end and first[start] == second[start]:
        start += 1
    return start
