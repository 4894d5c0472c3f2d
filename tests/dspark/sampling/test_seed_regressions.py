"""Counterexamples: admission that looks at a draw is biased, fixed depth is not.

Each test runs the production verification step; only who decides the depth differs.
"""

from fractions import Fraction

import pytest

from dspark.sampling.tickets import TicketGrid
from tests.dspark.sampling.small_laws import APPENDIX_A, DRAFT, TARGET, Depth, admitted_law, first_token
from tests.lab import oracle
from tests.lab.oracle import Prefix


@pytest.mark.parametrize("vocab", [2, 3, 4])
def test_selection_bias_is_three_quarters_instead_of_one_half(vocab: int) -> None:
    """q = p uniform; admit the draft only when it is token 0, else go target-only: (2V - 1) / V**2."""
    grid = TicketGrid(vocab, vocab, vocab)
    uniform = [1] * vocab
    biased = first_token(admitted_law(grid, uniform, uniform, lambda drafts: int(drafts[0] == 0), 1), vocab)
    assert biased[0] == Fraction(2 * vocab - 1, vocab**2)
    assert biased[1:] == [Fraction(vocab - 1, vocab**2)] * (vocab - 1)
    fixed = first_token(admitted_law(grid, uniform, uniform, lambda _: 1, 1), vocab)
    assert fixed == [Fraction(1, vocab)] * vocab


def survival(drafts: Prefix) -> list[Fraction]:
    """Expected tokens of the DSpark appendix A example for depths 0, 1, 2; the last depends on draft 1."""
    second = Fraction(9, 10) if drafts[0] == 0 else Fraction(0)
    first = Fraction(8, 10)
    return [Fraction(1), 1 + first, 1 + first + first * second]


STEPS_PER_SECOND = [Fraction(1), Fraction(1, 2), Fraction(45, 100)]


def throughputs(drafts: Prefix) -> list[Fraction]:
    return [tokens * speed for tokens, speed in zip(survival(drafts), STEPS_PER_SECOND, strict=True)]


def best_anywhere(drafts: Prefix) -> int:
    scores = throughputs(drafts)
    return scores.index(max(scores))


def early_stop(drafts: Prefix) -> int:
    """DSpark algorithm 1: stop at the first depth that does not improve."""
    scores = throughputs(drafts)
    depth = 0
    while depth + 1 < len(scores) and scores[depth + 1] > scores[depth]:
        depth += 1
    return depth


def test_appendix_a_scores() -> None:
    assert throughputs((0, 0)) == [1, Fraction(9, 10), Fraction(1134, 1000)]
    assert throughputs((1, 0)) == [1, Fraction(9, 10), Fraction(81, 100)]


def test_appendix_a_global_search_is_biased() -> None:
    law = first_token(admitted_law(APPENDIX_A, TARGET, DRAFT, best_anywhere, 2), 2)
    assert law == [Fraction(17, 20), Fraction(3, 20)]


@pytest.mark.parametrize("rule", [early_stop, lambda _: 0, lambda _: 1, lambda _: 2])
def test_appendix_a_early_stop_and_fixed_depths_are_exact(rule: Depth) -> None:
    law = first_token(admitted_law(APPENDIX_A, TARGET, DRAFT, rule, 2), 2)
    assert law == [Fraction(7, 10), Fraction(3, 10)]


def test_oracle_agrees_on_the_unbiased_round() -> None:
    law = admitted_law(APPENDIX_A, TARGET, DRAFT, lambda _: 2, 2)
    p, q = [Fraction(7, 10), Fraction(3, 10)], [Fraction(1, 2)] * 2
    assert law == oracle.round_distribution(lambda _: p, lambda _: q, (), 2)
