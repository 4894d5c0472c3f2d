"""Rounds with chosen rows, for the rules of acceptance."""

import numpy as np

from dspark.sampling.dyadic import draw, sparse_row
from dspark.sampling.philox import Domain, Keys
from dspark.sampling.processors import SamplingPolicy, target_row
from dspark.sampling.row import Int64s, ProposalRow


def make_round(seed: int, vocab: int, depth: int, keys: Keys) -> tuple[list[Int64s], list[ProposalRow], list[int]]:
    """Target rows under a random policy, and a proposal as the worker makes it."""
    rng = np.random.default_rng(seed)
    policy = SamplingPolicy(float(rng.choice([0.0, 0.5, 1.0, 2.0])), int(rng.choice([0, 3])), 0.9)
    logits = (rng.standard_normal((depth + 1, vocab)) * 3).astype(np.float32)
    drafts = logits[:depth] + rng.standard_normal((depth, vocab)).astype(np.float32)
    rows = [sparse_row(draft, None, float(rng.choice([0.0, 0.7, 1.5])), 8) for draft in drafts]
    tokens = [draw(row, keys.draw24(Domain.PROPOSAL, 50 + i)) for i, row in enumerate(rows)]
    return [target_row(row, policy) for row in logits], rows, tokens


class Recorder:
    """Scripted draws that remember what was asked."""

    def __init__(self, value: int) -> None:
        self.value = value
        self.asked: list[tuple[Domain, int]] = []

    def draw64(self, domain: Domain, position: int) -> int:
        self.asked.append((domain, position))
        return self.value
