"""The sampler of a `CompiledDrafter`: one call draws a request's whole chain, as `ChainSampler` would."""

from __future__ import annotations

from collections.abc import Sequence

from dspark.drafters.answers.recall import Recall
from dspark.drafters.kind import CompiledDrafter
from dspark.sampling.chain_draws import ChainDraws
from dspark.sampling.dyadic import CertainRows
from dspark.sampling.philox import Domain
from dspark_proto.limits import DEPTH_MAX
from dspark_workers.chain import ChainSampler, Draft, Proposal


class CompiledSampler(ChainSampler):
    """What that call declines is left to Python, which draws it or names the error."""

    def __init__(self, drafter: CompiledDrafter, vocab_size: int, recall: Recall | None = None) -> None:
        super().__init__(drafter, vocab_size, recall)
        self._outlook = drafter.compiled_outlook
        self._draws = ChainDraws(drafter.draft_ids, DEPTH_MAX)

    def finish(self, drafts: Sequence[Draft]) -> None:
        if declined := [draft for draft in drafts if not self._draw_all(draft)]:
            super().finish(declined)

    def _draw_all(self, draft: Draft) -> bool:
        """False leaves the draft as it was."""
        chain = draft.chain
        policy = draft.chain.policy
        inputs = draft.keys.inputs(Domain.PROPOSAL, draft.anchor_position + 1)
        shape, temperature = (chain.depth, policy.entries), policy.temperature or 1.0  # any will do for one entry
        outlook = self._outlook(chain)
        if self._recall is not None and draft.answer is not None:
            outlook = self._recall.compiled(draft.answer, chain, outlook, self._ids)
        if (drawn := self._draws.draw(outlook, chain.tokens[0], shape, temperature, inputs)) is None:
            return False
        tokens, rows, confidences = drawn
        draft.proposal = Proposal(tokens, CertainRows(tokens) if policy.certain else rows, confidences)
        draft.drawn = len(tokens)
        chain.tokens += tokens
        return True
