"""Lets the GPU select an MTP head's top-k logits, so that a draft does not move the whole vocabulary to the host.

A draft then moves 2 kB instead of 1 MB with Qwen's vocabulary. Drafts are normally sampled from a *sparse* distribution
over at most `TOP_K` tokens, so that distribution is the same either way. A *dense* distribution needs all logits, and
the first request for one switches the selection off. All logits are also copied with RPC servers, and with a vocabulary
whose size is no multiple of `ROW_ALIGNMENT`.

DSpark, DFlash and EAGLE-3 do not use this. Their passes have many outputs, and llama.cpp would allocate three more rows
of the vocabulary's size in host memory for each output, and one more in VRAM.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dspark.drafters.kind import DraftChain, DraftOutput, DraftPolicy
from dspark.drafters.small_model.drafter import estimate_confidence_logit
from dspark.models.engines.device import RPC
from dspark.models.engines.llama_cpp.library import CANDIDATE, DraftContext, LlamaWeights
from dspark.models.segments import Logits
from dspark_proto import SupportPolicy

TOP_K = int(max(SupportPolicy))
TAIL_TOKENS = 2 * TOP_K
"""All unselected tokens together are assumed to be as likely as this many tokens with the lowest selected logit.

That holds if probabilities fall with the rank to the power of 1.5, as in SmolLM2-135M. Ignoring them would
overstate the estimated acceptance of uncertain drafts.
"""
ROW_ALIGNMENT = 64
"""The vocabulary size must be a multiple of this.

Vulkan's top-k aborts on a row that does not begin at the device's buffer alignment, which is at most 256 bytes.
"""


def should_select(model: LlamaWeights) -> bool:
    """Return whether to select on the device. A CPU gains nothing, and an RPC server does not say whether it can."""
    is_on_local_gpus = model.on_gpu and all(gpu.backend != RPC for gpu in model.gpus)
    return is_on_local_gpus and model.vocab_size > TOP_K and model.vocab_size % ROW_ALIGNMENT == 0


def prepare_round(context: DraftContext, chains: Sequence[DraftChain]) -> None:
    """Stop selecting if a request needs dense distributions. It stays off, since each switch plans the graphs anew."""
    if any(chain.policy.support == SupportPolicy.DENSE and not chain.policy.is_one_hot for chain in chains):
        context.stop_selecting()


def make_draft_output(row: NDArray[Any], policy: DraftPolicy, scratch: Logits) -> DraftOutput:
    """Turn a row of `DraftContext.draft_logits` into a prediction. `scratch` is as long as the vocabulary."""
    if row.dtype != CANDIDATE:  # The row has all logits, instead of (id, logit) pairs.
        return DraftOutput(row, estimate_confidence_logit(row, policy, scratch))
    by_id = np.argsort(row["id"])
    logits = row["logit"][by_id]
    tail_tokens = min(TAIL_TOKENS, len(scratch) - len(row))
    confidence_logit = estimate_confidence_logit(logits, policy, scratch[: len(row)], tail_tokens)
    return DraftOutput(logits, confidence_logit, ids=row["id"][by_id])
