"""A small target and drafter whose exact laws can be computed."""

from collections.abc import Callable
from fractions import Fraction

import numpy as np

from dspark.sampling.row import ProposalRow
from dspark.sampling.tickets import TicketGrid
from dspark.sampling.verify import verify_ratio
from tests.lab.oracle import Prefix, SequenceDistribution
from tests.lab.proof.toys import verdict_distribution

Depth = Callable[[Prefix], int]


def admitted_law(grid: TicketGrid, p: list[int], q: list[int], depth_of: Depth, longest: int) -> SequenceDistribution:
    """Law of one round over position-independent rows; ``depth_of(drafts)`` says how many are verified."""
    row = ProposalRow(np.arange(len(q), dtype=np.int32), np.array(q))
    law: SequenceDistribution = {}
    for drafts in np.ndindex(*[len(q)] * longest):
        share = Fraction(int(np.prod([q[token] for token in drafts])), grid.mass**longest)
        kept = drafts[: depth_of(drafts)]
        verdicts = verdict_distribution(
            lambda draws, kept=kept: verify_ratio(  # type: ignore[misc]
                lambda _: np.array(p), [row] * len(kept), kept, 0, draws, grid
            ),
            grid.coin,
        )
        for verdict, probability in verdicts.items():
            emitted = (*kept[: verdict.accepted], verdict.token)
            law[emitted] = law.get(emitted, Fraction(0)) + share * probability
    return law


def first_token(law: SequenceDistribution, vocab: int) -> list[Fraction]:
    return [sum((p for tokens, p in law.items() if tokens[0] == v), Fraction(0)) for v in range(vocab)]


APPENDIX_A = TicketGrid(mass=2, total=20, coin=2520)
TARGET, DRAFT = [14, 6], [1, 1]
