"""Verification and logprobs for logits that stay on a GPU. Only requests that sample copy whole rows to the host.

A *row* is the logits of one position. *Edits* are a request's penalties, biases, bans and grammar mask.

A greedy request without edits needs only the argmax, which the forward pass returns. With edits it fetches the top-k
logits of each row, and replaces all other logits by the smallest of those, which is an upper bound. Edits are
monotonic, so if a top-k token wins in that row, it also wins in the true row. Otherwise the whole row is fetched.
"""

import math
from collections import abc
from contextlib import suppress
from copy import replace
from dataclasses import dataclass, field
from typing import cast

import numpy as np

from dspark.models.segments import DeviceLogits, Logits, TopLogits
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import BlockStates, EditState
from dspark.sampling.logprobs import LOWEST, LogprobReader, TokenLogprob
from dspark.sampling.processors import LogitsError, NothingLeftError, greedy_token
from dspark.sampling.verify import RoundVerdict, verify_greedy
from dspark.startup.speculative import RejectionMethod
from dspark_spark.engine.batch import count_decode_rows
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.split_logits import RequestRows, SplitLogits

TOP_K = 64
"""The fewest logits fetched per row. For logprobs, twice their number is fetched, since bf16 has many ties."""


@dataclass(frozen=True)
class DeviceRows(SplitLogits):
    """A view of some `rows` of a pass's logits. All views share `top_by_row`, the top-k logits fetched so far."""

    logits: DeviceLogits
    rows: range
    top_by_row: dict[int, TopLogits] = field(default_factory=dict)

    def __getitem__(self, index: int | slice) -> SplitLogits | Logits:
        if isinstance(index, slice):
            return replace(self, rows=self.rows[index])
        return cast(Logits, self.logits.fetch_rows([self.rows[index]])[0])

    def __array__(self, dtype: object = None, copy: bool | None = None) -> Logits:
        return self.logits.fetch_rows(self.rows)

    def verify(self, rounds: abc.Sequence[RequestRows], method: RejectionMethod) -> dict[int, RoundVerdict | None]:
        """Return the verdicts of the greedy requests by slot. Fetch the rows of all others in one copy, for later."""
        whole_rows: list[int] = []
        top_k_rows: list[int] = []
        greedy_rounds = []
        for sequence, proposal, first_row in rounds:
            rows = self.rows[first_row : first_row + count_decode_rows(proposal)]
            if sequence.greedy:
                greedy_rounds.append((sequence, list(proposal.tokens) if proposal else [], rows))
            else:
                whole_rows += rows
            if sequence.request.params.logprobs is not None or (sequence.greedy and sequence.edits):
                top_k_rows += rows
        self.logits.fetch_rows(whole_rows)
        self._fetch_top_k(top_k_rows)
        return {sequence.slot: self._verify_greedy(sequence, drafts, rows) for sequence, drafts, rows in greedy_rounds}

    def _fetch_top_k(self, rows: abc.Sequence[int], count: int = TOP_K) -> None:
        count = min(count, self.logits.vocab)
        if missing := [row for row in rows if row not in self.top_by_row or len(self.top_by_row[row].ids) < count]:
            self.top_by_row.update(zip(missing, self.logits.top_k(missing, count), strict=True))

    def _verify_greedy(self, sequence: Sequence, drafts: list[int], rows: range) -> RoundVerdict | None:
        """Verify a greedy request. Return None if it fails, so that `acceptance` finds the error on whole rows."""
        if not all(math.isfinite(self.logits.peaks[row]) for row in rows):  # `peaks` has each row's maximum
            return None
        if sequence.edits is None:
            return verify_greedy([self.logits.argmax_ids[row] for row in rows], drafts)
        argmax_tokens: list[int] = []
        try:
            states = BlockStates(sequence.edit_state(), drafts)
            while argmax_tokens == drafts[: len(argmax_tokens)]:
                index = len(argmax_tokens)
                argmax_tokens.append(self._edited_argmax(rows[index], states.at(index)))
        except NothingLeftError, GrammarError:
            pass  # the edits allow no token after a draft, so the round ends with that draft, as in `acceptance`
        except LogitsError:
            return None
        return verify_greedy(argmax_tokens, drafts[: len(argmax_tokens) - 1]) if argmax_tokens else None

    def _edited_argmax(self, row: int, state: EditState | None) -> int:
        top_k = self.top_by_row[row]
        upper_bound_row = np.full(self.logits.vocab, top_k.values[-1])
        upper_bound_row[top_k.ids] = top_k.values
        with suppress(LogitsError):  # a bias may overflow the upper bound, though not the true logit
            if (token := greedy_token(upper_bound_row, state)) in top_k.ids:
                return token
        return greedy_token(self.logits.fetch_rows([row])[0], state)

    def logprobs(self, reader: LogprobReader, tokens: abc.Sequence[int], top: int) -> tuple[TokenLogprob, ...]:
        """Return the logprobs that `reader` would find in whole rows, apart from the order of summation."""
        if not all(math.isfinite(self.logits.peaks[row]) for row in self.rows):
            raise LogitsError("the target's logits are not finite")
        self._fetch_top_k(self.rows, max(TOP_K, 2 * top))
        known_ranks = [_rank_in_top(self.top_by_row[row], token) for row, token in zip(self.rows, tokens, strict=True)]
        if all(known_ranks):
            ranks = [rank for rank in known_ranks if rank]
        else:
            ranks = self.logits.rank_tokens(self.rows, tokens)
        scores = []
        for row, token, (logit, larger_count) in zip(self.rows, tokens, ranks, strict=True):
            ids, values, mass = self.top_by_row[row]
            # A tie may extend past the top-k.
            if top and len(ids) < self.logits.vocab and values[top - 1] == values[-1]:
                scores.append(reader.read(self.logits.fetch_rows([row])[0], token, top))
                continue
            log_sum_exp = float(values[0]) + math.log(mass)
            top_logprobs = (
                (ids.item(i), max(LOWEST, values.item(i) - log_sum_exp)) for i in np.lexsort((ids, -values))[:top]
            )
            scores.append(TokenLogprob(token, max(LOWEST, logit - log_sum_exp), 1 + larger_count, tuple(top_logprobs)))
        return tuple(scores)


def _rank_in_top(top_k: TopLogits, token: int) -> tuple[float, int] | None:
    """Return the token's logit and the number of larger logits, or None if the token is not in `top_k`."""
    logit = top_k.values[top_k.ids == token]
    return (logit.item(), int(np.count_nonzero(top_k.values > logit))) if logit.size else None
