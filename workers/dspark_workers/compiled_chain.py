"""Samples all draft tokens of a request in one call of `native/chain.c`, with the same results as `ChainSampler`.

It serves drafters on the CPU whose logits the C code can compute (`CompiledDrafter`). A *chain* is a request's last
committed token and the drafts after it.
"""

from collections.abc import Sequence

from dspark.drafters.answers.recall import AnswerRecall
from dspark.drafters.kind import CompiledDrafter
from dspark.sampling.chain_draws import ChainDraws
from dspark.sampling.dyadic import OneHotRows
from dspark.sampling.philox import Domain
from dspark_proto.limits import DEPTH_MAX
from dspark_workers.chain import ChainSampler, ProposalBuilder, WorkerProposal


class CompiledSampler(ChainSampler):
    """Samples in C. A chain that the C code declines, such as one with dense or very wide rows, is left to Python."""

    def __init__(self, drafter: CompiledDrafter, vocab_size: int, recall: AnswerRecall | None = None) -> None:
        super().__init__(drafter, vocab_size, recall)
        self._draft_source = drafter.native_draft_source
        self._draws = ChainDraws(drafter.draft_ids, DEPTH_MAX)

    def finish(self, drafts: Sequence[ProposalBuilder]) -> None:
        if declined := [draft for draft in drafts if not self._sample_natively(draft)]:
            super().finish(declined)

    def _sample_natively(self, draft: ProposalBuilder) -> bool:
        """Sample the whole chain in one call. Return False, with `draft` unchanged, if the C code declines it."""
        chain = draft.chain
        policy = chain.policy
        philox_inputs = draft.keys.inputs(Domain.PROPOSAL, draft.anchor_position + 1)
        shape = (chain.depth, policy.entries)
        temperature = policy.temperature or 1.0  # a greedy row has one entry, so any temperature will do
        draft_source = self._draft_source(chain)
        if self._recall is not None and draft.answer is not None:
            draft_source = self._recall.wrap_draft_source(draft.answer, chain, draft_source, self._ids)
        if (drawn := self._draws.draw(draft_source, chain.tokens[0], shape, temperature, philox_inputs)) is None:
            return False
        tokens, rows, confidences = drawn
        draft.proposal = WorkerProposal(tokens, OneHotRows(tokens) if policy.is_one_hot else rows, confidences)
        draft.drawn = len(tokens)
        chain.tokens += tokens
        return True
