"""The same rounds on two drafters, and how far their results differ."""

import numpy as np
import torch

from dspark.drafters.kind import DraftPolicy
from dspark_proto import Lane
from tests.support.drafts import GivenBlocks

TAPS = torch.randn(23, 128, generator=torch.Generator().manual_seed(3)).bfloat16()


def rounds(drafter, ids):
    """Rounds that fill a window, wrap around it, and jump over it: context end, tokens, logits, confidences."""
    contexts, chain = drafter.new_contexts(2, 32), GivenBlocks(drafter, ids)
    for first, end in ((0, 3), (3, 6), (6, 8), (8, 13), (13, 23)):
        contexts.extend(1, first, TAPS[first:end].view(torch.uint16).numpy())
        [(base, hidden)], chain.logits = contexts.blocks([(1, end, 5)], [7]), []
        previous = [5, *chain.sample(base, 5, end, DraftPolicy(0, 1, Lane.RATIO), None, hidden=hidden).tokens[:-1]]
        yield end, previous, np.array(chain.logits), list(map(drafter.confidence_logit, hidden, previous, strict=True))


def difference(ours, plain):
    return float(np.linalg.norm(ours - plain) / np.linalg.norm(plain))
