"""Chooses the sampler for a drafter, according to where its logits are computed."""

from typing import TYPE_CHECKING

from dspark.drafters.answers.recall import AnswerRecall
from dspark.drafters.kind import CompiledDrafter, DeviceDrafter, Drafter
from dspark_workers.chain import ChainSampler
from dspark_workers.compiled_chain import CompiledSampler

if TYPE_CHECKING:
    from dspark_workers.device_chain import DeviceSampler


def sampler_for(
    drafter: Drafter, vocab_size: int, max_support: int, recall: AnswerRecall | None = None
) -> ChainSampler | DeviceSampler:
    """Return the sampler for `drafter`. No slot may be open yet."""
    if isinstance(drafter, DeviceDrafter):
        from dspark_workers.device_chain import DeviceSampler  # a worker on a CPU does without torch

        return DeviceSampler(drafter, max_support, recall)
    if isinstance(drafter, CompiledDrafter):
        return CompiledSampler(drafter, vocab_size, recall)
    return ChainSampler(drafter, vocab_size, recall)
