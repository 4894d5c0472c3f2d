"""The batch of one engine step: which requests decode, which prefill how much, and the order of their tokens.

Each token is one *row* of the forward pass, and only this module fixes their order. The decoding requests come first,
each with its *anchor* (its last committed token) and then its *proposal* (its drafts). The prefill chunks follow.
Logits are requested wherever a request samples, in the same order, and then for the prompts whose logprobs are wanted.
"""

from collections import abc
from dataclasses import dataclass
from typing import Any, Protocol

from dspark.models.segments import ForwardResult, Segment
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.sequence import Sequence


class InterruptibleTarget(Protocol):
    """A target whose passes can end early. That is any target with several `pipeline_stages`."""

    def forward(
        self,
        cache: Any,
        segments: abc.Sequence[Segment],
        *,
        tap_layers: abc.Sequence[int],
        logit_rows: abc.Sequence[int],
        should_stop: abc.Callable[[int], bool],
    ) -> ForwardResult:
        """Run a pass, and periodically ask `should_stop` whether to end it after the rows computed so far.

        The result then covers only the computed rows. Its `taps`, the hidden states for a drafter, have one row each.
        """


@dataclass
class ForwardBatch:
    """The requests that share one forward pass."""

    decoding: list[tuple[Sequence, Proposal | None]]
    """Each decoding request with its proposal, if it has one."""
    prefilling: list[tuple[Sequence, int]]
    """Each prefilling request with the length of its chunk."""

    def decode_rows(self) -> int:
        """Return the number of rows of the decoding requests: their anchors and their drafts."""
        rows = 0
        for _, proposal in self.decoding:
            rows += count_decode_rows(proposal)
        return rows

    def count_drafts(self) -> dict[int, int]:
        """Return the number of drafts of each decoding request, by slot."""
        return {sequence.slot: len(proposal.tokens) if proposal else 0 for sequence, proposal in self.decoding}

    def run_until_arrival(
        self,
        target: InterruptibleTarget,
        cache: Any,
        tap_layers: abc.Sequence[int],
        has_arrivals: abc.Callable[[], bool],
    ) -> ForwardResult:
        """Run the pass, but end it early if `has_arrivals` reports a new request. The batch keeps the computed rows.

        The rows of requests that are already generating come first, and are always computed. They include prefill
        chunks of tokens that a grammar has forced (`computes_forced`).
        """
        answer_rows = self.decode_rows() + sum(chunk for sequence, chunk in self.prefilling if sequence.computes_forced)
        result = target.forward(
            cache,
            self.segments(),
            tap_layers=tap_layers,
            logit_rows=self.logit_rows(),
            should_stop=lambda row_count: row_count > answer_rows and has_arrivals(),
        )
        self._keep_rows(len(result.taps))
        return result

    def _keep_rows(self, row_count: int) -> None:
        """Shorten or take out the chunks after the first `row_count` rows, which a later step then computes."""
        rows_left = row_count - self.decode_rows()
        kept_chunks = []
        for sequence, chunk_tokens in self.prefilling:
            kept_tokens = min(chunk_tokens, rows_left)
            rows_left -= kept_tokens
            if kept_tokens < chunk_tokens and chunk_tokens == sequence.prefill_left:
                # The request samples nothing after all. Its round number keys its random numbers, so it is taken back.
                sequence.round -= 1
            if kept_tokens:
                kept_chunks.append((sequence, kept_tokens))
        self.prefilling = kept_chunks

    def completing(self) -> list[Sequence]:
        """Return the requests whose chunk completes their prefill, so that they sample a token."""
        return [sequence for sequence, chunk_tokens in self.prefilling if chunk_tokens == sequence.prefill_left]

    def sampling(self) -> list[tuple[Sequence, Proposal | None]]:
        """Return the requests that sample a token, each with its proposal, in the order of their logits."""
        return self.decoding + [(sequence, None) for sequence in self.completing()]

    def scored(self) -> list[tuple[Sequence, range]]:
        """Return the requests that want prompt logprobs, each with the rows that predict one of its prompt tokens."""
        scored = []
        row = self.decode_rows()
        for sequence, chunk_tokens in self.prefilling:
            if sequence.scores_prompt and sequence.prefill_left > 1:
                scored.append((sequence, range(row, row + min(chunk_tokens, sequence.prefill_left - 1))))
            row += chunk_tokens
        return scored

    def drop_largest(self) -> tuple[Sequence, Proposal | None]:
        """Remove and return the request with the highest attention cost, and its proposal. Drafts are not counted."""
        new_tokens = [*((sequence, 1) for sequence, _ in self.decoding), *self.prefilling]
        attention_costs = [(sequence, count * (sequence.computed + count)) for sequence, count in new_tokens]
        largest, _ = max(attention_costs, key=lambda pair: pair[1])
        proposal = next((proposal for sequence, proposal in self.decoding if sequence is largest), None)
        self.decoding = [pair for pair in self.decoding if pair[0] is not largest]
        self.prefilling = [pair for pair in self.prefilling if pair[0] is not largest]
        return largest, proposal

    def segments(self) -> list[Segment]:
        """Return the input of the forward pass."""
        segments = []
        for sequence, proposal in self.decoding:
            drafts = proposal.tokens if proposal else ()
            tokens = (sequence.tokens[-1], *drafts)
            segments.append(Segment(sequence.slot, sequence.anchor_position, tokens, None, sequence.image_spans))
        for sequence, chunk in self.prefilling:
            start = sequence.computed
            end = sequence.computed + chunk
            rollback_floor = min([end, *sequence.checkpoints[:1]])  # the next checkpoint's state must stay available
            chunk_tokens = sequence.tokens[start:end]
            segments.append(Segment(sequence.slot, start, chunk_tokens, rollback_floor, sequence.image_spans))
        return segments

    def logit_rows(self) -> list[int]:
        """Return the rows that need logits: decode rows, each completed prompt's last row, and scored prompt rows."""
        row = self.decode_rows()
        sampling_rows = list(range(row))
        if not self.prefilling:
            return sampling_rows
        for sequence, chunk in self.prefilling:
            row += chunk
            if chunk == sequence.prefill_left:
                sampling_rows.append(row - 1)
        return sampling_rows + [row for _, rows in self.scored() for row in rows]


def count_decode_rows(proposal: Proposal | None) -> int:
    """Return the number of batch tokens of a decoding request: its anchor and its drafts."""
    return 1 + (len(proposal.tokens) if proposal else 0)
