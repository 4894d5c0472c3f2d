"""What one turn of the engine works on: which requests decode, which prefill how much, and in which order of rows.

The order is fixed here and nowhere else: rows of decoding requests (anchor, then drafts) first, prefill chunks after
them; logits are asked for where somebody samples, in the same order, and then for prompts that are scored.
"""

from __future__ import annotations

from dataclasses import dataclass

from dspark.models.segments import Segment
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.sequence import Sequence


@dataclass
class Batch:
    """decoding: each request with its proposal, None without one. prefilling: each request with its chunk length."""

    decoding: list[tuple[Sequence, Proposal | None]]
    prefilling: list[tuple[Sequence, int]]

    def decode_rows(self) -> int:
        rows = 0
        for _, proposal in self.decoding:
            rows += width(proposal)
        return rows

    def completing(self) -> list[Sequence]:
        """Requests whose chunk leaves nothing to compute: they sample a token."""
        return [sequence for sequence, chunk in self.prefilling if chunk == sequence.to_prefill]

    def scored(self) -> list[tuple[Sequence, range]]:
        """Requests that want the logprobs of their prompt, each with the rows that predict one of its tokens."""
        scored = []
        row = self.decode_rows()
        for sequence, chunk in self.prefilling:
            if sequence.scores_prompt and sequence.to_prefill > 1:
                scored.append((sequence, range(row, row + min(chunk, sequence.to_prefill - 1))))
            row += chunk
        return scored

    def drop_largest(self) -> tuple[Sequence, Proposal | None]:
        """Take out the request that has the most to attend to, with its proposal. The drafts have no say in it."""
        rows = [*((sequence, 1) for sequence, _ in self.decoding), *self.prefilling]
        largest, _ = max(rows, key=lambda one: one[1] * (one[0].computed + one[1]))
        proposal = next((proposal for sequence, proposal in self.decoding if sequence is largest), None)
        self.decoding = [one for one in self.decoding if one[0] is not largest]
        self.prefilling = [one for one in self.prefilling if one[0] is not largest]
        return largest, proposal

    def segments(self) -> list[Segment]:
        """The rows of the forward pass."""
        segments = []
        for sequence, proposal in self.decoding:
            drafts = proposal.tokens if proposal else ()
            segments.append(Segment(sequence.slot, sequence.anchor_position, (sequence.tokens[-1], *drafts)))
        for sequence, chunk in self.prefilling:
            start = sequence.computed
            end = sequence.computed + chunk
            segments.append(
                Segment(sequence.slot, start, sequence.tokens[start:end], min([end, *sequence.checkpoints[:1]]))
            )
        return segments

    def logit_rows(self) -> list[int]:
        """All decode rows, the last one of each prompt that is complete, and those that are scored."""
        row = self.decode_rows()
        wanted = list(range(row))
        if not self.prefilling:
            return wanted
        for sequence, chunk in self.prefilling:
            row += chunk
            if chunk == sequence.to_prefill:
                wanted.append(row - 1)
        return wanted + [row for _, rows in self.scored() for row in rows]


def width(proposal: Proposal | None) -> int:
    """Rows that a decoding request takes: its anchor and its drafts."""
    return 1 + (len(proposal.tokens) if proposal else 0)
