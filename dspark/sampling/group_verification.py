"""Verifies draft tokens under tensor parallelism, without gathering the whole logits on rank 0.

A *row* is the logits of one position, and each rank holds a range of its token ids. A *round* is one request's drafts
in this step, and its *rule* is the acceptance function of ``verify`` or ``block_verification``. A rule reads the
target's probabilities as integers, called *tickets*. Rank 0 runs the rules, and reaches the same result as on whole
rows, in a few exchanges for the whole batch. It gets a row's tickets in one of three ways:

- *Candidates*, for a row that is greedy or truncated. Each rank sends its largest logits. They are used only if they
  provably hold every token that survives top_k, top_p and min_p. Otherwise more are requested.
- *Spans*, for a row without truncation. A span is a range of ids, and the ranks send only the sum of each span's
  tickets. Each token whose probability the rule reads is a separate span. Rank 0 gives each sum to its span's first id,
  and runs the rule. Every rule draws its last token from cumulative masses in id order, so it accepts the right drafts
  and ends in the right span. That span is then read in full, and the rule runs again with the same random numbers.
- *The whole row*, in every other case, and only if the rule gets that far.

The way in which a row is read never changes the verdict. Only rank 0 has a request's grammar, penalties and random
numbers.

Every pass ends with one exchange of each row's maximum. These are the further exchanges of an engine step:

    request                  exchanges                  what each rank sends
    greedy                   0                          nothing
    top_k of up to 2,048     1                          its k best logits for each position, 8 bytes each
    top_p or min_p           1, or 2 if a row is flat   its 128 best logits for each position, and then 2,048
    no truncation            4                          maxima, partial sums, its spans' sums, and 4 kB for one span
    a bias or a penalty      1 more, or 2 if greedy     the logits of the affected ids
    a grammar or other bans  1 more if it bans the      nothing; rank 0 sends a compressed mask
                             greedy token

`top_p` also needs the mass of the whole row, which the ranks add in another order than one process does. So candidates
are used only if the nucleus stays the same when that mass changes by `_ROUNDING`. Otherwise the whole row is
fetched, as it is when more than 2,048 tokens of one rank survive, or when the row defines no distribution.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark.native import portable_math
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import BlockStates, EditState
from dspark.sampling.processors import LogitsError, SamplingPolicy, scale_logits, target_row
from dspark.sampling.row import Float32s, Int64s
from dspark.sampling.target_shards import (
    MAX_CANDIDATES,
    CandidateLogits,
    EditLogits,
    FindCandidates,
    Query,
    ReadLogits,
    ReadSpan,
    SumSpans,
    pack_ids,
    pack_mask,
    weigh_logits,
)
from dspark.sampling.tickets import ResidualIdentityError, target_tickets
from dspark.sampling.verify import RoundVerdict

FIRST_CANDIDATES = 128
"""The number of logits that each rank sends in the first exchange, if no top_k says how many are needed."""
MAX_SINGLE_IDS = 8192
"""The most tokens in a draft distribution for which spans are used. Beyond that, the whole row is about as small."""
_ROUNDING = 1e-9
"""A relative margin that is far larger than the difference between two orders of adding a row's weights."""

type TicketsAt = Callable[[int], Int64s]


class ShardedLogits(Protocol):
    """Rank 0's access to the logits of a pass, which stay on their ranks."""

    @property
    def vocab(self) -> int:
        """The length of a whole row."""

    def ask(self, queries: Sequence[Query]) -> list[Any]:
        """Make all ranks run ``LogitShard.answer``, and return the answers."""

    def fetch_row(self, row: int) -> Float32s:
        """Return all logits of a row, without edits."""


class ShardedRound(Struct, frozen=True):
    """One request's round. Each of its rows must have a finite maximum."""

    first_row: int
    policy: SamplingPolicy
    states: BlockStates
    """The penalties, biases and bans at each of its rows."""
    drafts: Sequence[int]
    supports: Sequence[NDArray[np.integer]]
    """The token ids that each draft distribution lists. It is empty if the rule reads no draft distribution."""
    rule: Callable[[TicketsAt], RoundVerdict]
    """The acceptance rule, with its drafts and random numbers. It may be called twice."""


class _Position(Struct, frozen=True):
    """One row of a round."""

    row: int
    policy: SamplingPolicy
    state: EditState | None
    single_ids: Int64s
    """The tokens whose exact tickets the rule reads. Each becomes a span of one id."""


def verify_rounds(logits: ShardedLogits, rounds: Sequence[ShardedRound]) -> list[RoundVerdict | None]:
    """Return the verdict of each round, or None where its rule reaches a row that defines no distribution."""
    positions = [position for round_ in rounds for position in _list_positions(round_)]
    rows = _TargetRows(logits)
    positions = rows.apply_edits(positions)
    rows.read_candidates([position for position in positions if _is_truncated(position.policy)])
    rows.read_spans([position for position in positions if not _is_truncated(position.policy)])
    verdicts = [rows.run_rule(round_) for round_ in rounds]
    last_spans = {
        index: ReadSpan(round_.first_row + verdict.accepted, verdict.token)
        for index, (round_, verdict) in enumerate(zip(rounds, verdicts, strict=True))
        if verdict is not None and round_.first_row + verdict.accepted in rows.rows_in_spans
    }
    rows.refine(list(last_spans.values()))
    for index in last_spans:
        verdicts[index] = rows.run_rule(rounds[index])
    return verdicts


def _list_positions(round_: ShardedRound) -> list[_Position]:
    """Return the rows of a round that candidates or spans can serve. They end at a draft that the grammar forbids."""
    positions: list[_Position] = []
    if _needs_whole_rows(round_.policy):
        return positions
    with suppress(GrammarError):
        for index in range(len(round_.drafts) + 1):
            single_ids = np.array(round_.drafts[index : index + 1], np.int64)
            if index < len(round_.supports):
                single_ids = round_.supports[index].astype(np.int64)
            positions.append(_Position(round_.first_row + index, round_.policy, round_.states.at(index), single_ids))
    return positions


def _needs_whole_rows(policy: SamplingPolicy) -> bool:
    """Return whether the policy depends on logits that neither candidates nor spans account for."""
    if policy.temperature == 0:
        return False
    return policy.top_n_sigma > 0 or (policy.uses_xtc and not (policy.top_k or policy.min_p))


def _is_truncated(policy: SamplingPolicy) -> bool:
    return policy.temperature == 0 or policy.truncates


class _TargetRows:
    """What rank 0 has learned about the tickets of a pass's rows."""

    def __init__(self, logits: ShardedLogits) -> None:
        self.rows_in_spans: set[int] = set()
        """The rows whose tickets are known only as the sums of spans."""
        self._logits = logits
        self._tickets_by_row: dict[int, list[tuple[Int64s, Int64s]]] = {}
        """The ids and tickets of each row. A later entry overrides an earlier one, and other ids have no tickets."""

    def apply_edits(self, positions: list[_Position]) -> list[_Position]:
        """Make the ranks apply biases, penalties and bans. Return the positions at which that succeeded.

        An edit of a logit depends on no other logit. So rank 0 edits a row that is zero, except at the few ids whose
        values change, and sends those values and the bans.
        """
        states = {position.row: position.state for position in positions if position.state is not None}
        ids = {row: np.unique(state.edited_ids()) for row, state in states.items()}
        original_logits = self._ask([ReadLogits(row, pack_ids(ids[row])) for row in states if ids[row].size])
        failed_rows = set(states)
        edits = []
        for row, state in states.items():
            logits = np.zeros(self._logits.vocab, np.float32)
            logits[ids[row]] = original_logits.get(row, 0)
            with suppress(GrammarError):
                edited = state.edit(logits)
                values = edited[ids[row]]
                if (values < np.inf).all():
                    edits.append(EditLogits(row, pack_ids(ids[row]), values.tobytes(), pack_mask(edited == -np.inf)))
                    failed_rows.remove(row)
        self._ask(edits)
        return [position for position in positions if position.row not in failed_rows]

    def read_candidates(self, positions: list[_Position]) -> None:
        """Find the tickets of truncated rows, in a second exchange for rows that are too flat for the first."""
        policies = {position.row: position.policy for position in positions}
        for count in (FIRST_CANDIDATES, MAX_CANDIDATES):
            queries = [
                _query_candidates(row, policies[row], count) for row in policies if row not in self._tickets_by_row
            ]
            for row, candidates in self._ask(queries).items():
                tickets = _weigh_candidates(candidates, policies[row])
                if tickets is not None:
                    self._tickets_by_row[row] = [(candidates.ids, tickets)]

    def read_spans(self, positions: list[_Position]) -> None:
        """Find the sums of the spans of rows without truncation."""
        queries = [
            SumSpans(position.row, position.policy.temperature, pack_ids(position.single_ids))
            for position in positions
            if position.single_ids.size <= MAX_SINGLE_IDS
        ]
        for row, spans in self._ask(queries).items():
            if spans is not None:
                self._tickets_by_row[row] = [spans]
                self.rows_in_spans.add(row)

    def refine(self, queries: Sequence[ReadSpan]) -> None:
        """Replace the sums of these spans by the tickets of their tokens."""
        answers = self._ask(queries)
        for query in queries:
            tickets = answers[query.row]
            self._tickets_by_row[query.row].append((query.start + np.arange(tickets.size), tickets))

    def run_rule(self, round_: ShardedRound) -> RoundVerdict | None:
        """Run a round's rule on what is known, and fetch the other rows that it reaches."""

        def tickets_at(index: int) -> Int64s:
            row = round_.first_row + index
            if row not in self._tickets_by_row:
                row_tickets = target_row(self._logits.fetch_row(row), round_.policy, round_.states.at(index))
                ids = np.flatnonzero(row_tickets)
                self._tickets_by_row[row] = [(ids, row_tickets[ids])]
            tickets = np.zeros(self._logits.vocab, np.int64)
            for ids, values in self._tickets_by_row[row]:
                tickets[ids] = values
            return tickets

        try:
            return round_.rule(tickets_at)
        except LogitsError, GrammarError, ResidualIdentityError:
            return None

    def _ask(self, queries: Sequence[Query]) -> dict[int, Any]:
        """Return the answers by row. No queries cost no exchange."""
        answers = self._logits.ask(queries) if queries else []
        return {query.row: answer for query, answer in zip(queries, answers, strict=True)}


def _max_survivors(policy: SamplingPolicy) -> int | None:
    """Return a number of candidates for each rank that suffices for any row, or None if no small number does."""
    if policy.temperature == 0:
        return 1
    return policy.top_k if 0 < policy.top_k <= MAX_CANDIDATES else None


def _has_only_top_p(policy: SamplingPolicy) -> bool:
    return policy.temperature > 0 and not (policy.top_k or policy.min_p)


def _query_candidates(row: int, policy: SamplingPolicy, count: int) -> FindCandidates:
    mass_temperature = policy.temperature if _has_only_top_p(policy) else None
    return FindCandidates(row, _max_survivors(policy) or count, mass_temperature)


def _weigh_candidates(candidates: CandidateLogits, policy: SamplingPolicy) -> Int64s | None:
    """Return the candidates' tickets, or None unless they are certainly the whole row's tickets."""
    if not candidates.ids.size:
        return None
    peak = float(candidates.logits.max())
    if _max_survivors(policy) is not None:
        return target_row(candidates.logits, policy)
    truncation_temperature = 1.0 if policy.uses_xtc else policy.temperature
    scaled_ceiling = (candidates.ceiling - peak) / truncation_temperature
    if policy.min_p > 0 and scaled_ceiling < portable_math.log(float(policy.min_p)):
        return target_row(candidates.logits, policy)
    if not _has_only_top_p(policy):
        return None

    # The whole row adds its weights in another order. So the nucleus must be the same on both sides of the margin.
    scaled = scale_logits(candidates.logits, peak, policy.temperature)
    ranked = np.argsort(-scaled, kind="stable")
    cumulative_mass = weigh_logits(candidates.logits[ranked], peak, policy.temperature).cumsum()
    nucleus_mass = policy.top_p * candidates.mass
    mass_bounds = [nucleus_mass * (1 - _ROUNDING), nucleus_mass * (1 + _ROUNDING)]
    earliest_cutoff, latest_cutoff = cumulative_mass.searchsorted(mass_bounds)
    is_unambiguous = earliest_cutoff == latest_cutoff and latest_cutoff < ranked.size
    if not is_unambiguous or scaled[ranked[latest_cutoff]] <= scaled_ceiling:
        return None
    scaled[ranked[latest_cutoff + 1 :]] = -np.inf
    return target_tickets(scaled)
