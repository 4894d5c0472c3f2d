"""The sequential part of a draft: one token after the other, each drawn from the row that goes on the wire.

The backbone gives base logits for all positions at once; the Markov head makes position j depend on the token drawn at
j - 1, so rows are built left to right. The draw uses the proposal domain of the request's key and integer counts only:
whoever holds the row and the key can repeat it. Where only ids are wanted (every lane but ratio), the row of the draw
stays here and a one-entry row of the drafted token is sent: a true statement about it, whatever law it came from.

Each position's confidence comes from the head and the logits, and from nothing that its own draw decides: the
verifier may stop a round at it (`dspark.sampling.stopping_rules`).

Where the request's text repeats itself, the token that followed before gets a bonus in the logits (`history`): a large
one in a cold text, a small one in a sampled text, which repeats itself less. Where the draft vocabulary lacks that
token, as it does most names, a long match drafts it outright.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import log1p, tanh
from typing import Any, cast

import numpy as np

from dspark.sampling.dense import dense_row
from dspark.sampling.dyadic import Row, draw, greedy_row, sparse_row
from dspark.sampling.philox import Domain, Keys
from dspark_proto import CONFIDENCE_MAX, Lane, SupportPolicy
from dspark_workers.drafter import Drafter, SteeredDrafter
from dspark_workers.history import LONGEST, TokenHistory
from dspark_workers.sharded import ShardedDrafter

COLD = 0.5
"""Below this temperature a text mostly takes the likeliest token."""
COLD_COPY_BIAS = {2: 4.0, 3: 10.0}
SAMPLED_COPY_BIAS = {2: 1.0, 3: 3.0}
"""Added to the logit of a repetition's next token, by the length of the match, before the draft temperature (chosen on
held-out texts)."""
COLD_OFFSET, COLD_HEAD, COLD_LEAD = -1.4, 0.55, 1.5
"""The confidence head is trained for temperature 1 and knows nothing of repetitions. In a cold text the lead of the
best logit over the second says more: a logistic fit of both, on texts that the shipped drafter was not trained on."""
OUTRIGHT_LOGIT = 1.0
"""Of the confidence in a repetition that is drafted outright: three of four are accepted."""
MATCH_SUPPORT = 64
"""Entries of the row behind an ids-only draft; it does not travel."""


@dataclass(frozen=True, slots=True)
class DraftPolicy:
    """How one request drafts, fixed when its slot is opened.

    temperature: 0 is greedy (one-entry rows). support: entries of a row at most; 0 for rows over the whole draft
    vocabulary. lane: what the rows are for.
    """

    temperature: float
    support: int
    lane: Lane

    @property
    def ids_only(self) -> bool:
        """One-entry rows of tokens that are drawn: only the ratio lane looks at rows."""
        return self.lane is not Lane.RATIO

    @property
    def cold(self) -> bool:
        """The match lane drafts coldly for texts of any temperature."""
        return self.temperature < COLD and self.lane is not Lane.MATCH


@dataclass(frozen=True, slots=True)
class Proposal:
    """Drafted tokens (target ids), the row that each was drawn from, and its confidence in units of 2^-24."""

    tokens: list[int]
    rows: list[Row]
    confidences: list[int]


class MarkovChain:
    """Samples drafts for one request at a time. `draft_ids`: target id of every draft id, ascending."""

    def __init__(self, network: Drafter, draft_ids: Any) -> None:
        self._network = network
        self._ids = np.asarray(draft_ids, dtype=np.int32)
        self._places = {token: place for place, token in enumerate(self._ids.tolist())}

    def sample(
        self,
        base: Any,
        anchor: int,
        anchor_position: int,
        policy: DraftPolicy,
        keys: Keys,
        history: TokenHistory | None = None,
        *,
        hidden: Any = None,
    ) -> Proposal:
        """base logits [depth, draft vocab] of one block -> `depth` tokens after `anchor`.

        hidden: the rows [depth, d] that the logits were made from, for the confidence head; None is no opinion.

        Raises ValueError for a confidence that is not a number, and RowError for logits that give no row.
        """
        text = [*(history.tail(anchor_position) if history else ()), anchor]
        tokens: list[int] = []
        rows: list[Row] = []
        confidences: list[int] = []
        for j in range(len(base)):
            head = None if hidden is None else self._network.confidence_logit(hidden[j], text[-1])
            word = keys.draw24(Domain.PROPOSAL, anchor_position + 1 + j) if policy.temperature else 0
            repeated, matched = (history.continuation(text) if history else None) or (-1, 0)
            if matched == LONGEST and self._is_beyond_drafter(repeated):
                row, belief = greedy_row(repeated), None if head is None else OUTRIGHT_LOGIT
            else:
                logits = self._logits(base, hidden, text, j, policy, repeated)
                if repeated in self._places:
                    logits[self._places[repeated]] += (COLD_COPY_BIAS if policy.cold else SAMPLED_COPY_BIAS)[matched]
                row = self._row(logits, policy, word)
                belief = _cold_belief(head, logits) if policy.cold and head is not None else head
            confidences.append(CONFIDENCE_MAX if belief is None else round(CONFIDENCE_MAX * (1 + tanh(belief / 2)) / 2))
            tokens.append(draw(row, word))
            text.append(tokens[-1])
            rows.append(row)
        return Proposal(tokens, rows, confidences)

    def _logits(self, base: Any, hidden: Any, text: list[int], j: int, policy: DraftPolicy, also: int) -> np.ndarray:
        if isinstance(self._network, ShardedDrafter):
            # As many as `_row` reads, and the two of `_cold_belief`; a dense row's support is 0, which means all.
            count = 1 if policy.temperature == 0 else MATCH_SUPPORT if policy.ids_only else policy.support
            return self._network.best_logits(base[j], text[-j - 1 :], count + (count == 1), self._places.get(also, -1))
        if self._network.config.markov_head == "vanilla":
            return self._network.step_logits(base[j], text[-1])
        return cast(SteeredDrafter, self._network).steered_logits(base[j], hidden[: j + 1], text[-j - 1 :])

    def _is_beyond_drafter(self, token: int) -> bool:
        return token not in self._places and 0 <= token < self._network.config.vocab_size

    def _row(self, logits: np.ndarray, policy: DraftPolicy, word: int) -> Row:
        """The row to send; the drafted token is its draw under `word`."""
        if policy.temperature == 0:
            return greedy_row(int(self._ids[int(logits.argmax())]))
        if policy.ids_only:
            return greedy_row(draw(sparse_row(logits, self._ids, policy.temperature, MATCH_SUPPORT), word))
        if policy.support == SupportPolicy.DENSE:
            return dense_row(logits, self._ids, policy.temperature, self._network.config.vocab_size)
        return sparse_row(logits, self._ids, policy.temperature, policy.support)


def _cold_belief(head: float, logits: np.ndarray) -> float:
    """Logit of the confidence in the likeliest token. The logits are used up."""
    best = logits.argmax()
    peak, logits[best] = float(logits[best]), -np.inf
    return COLD_OFFSET + COLD_HEAD * head + COLD_LEAD * log1p(peak - float(logits[logits.argmax()]))
