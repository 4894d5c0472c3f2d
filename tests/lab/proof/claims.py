"""A claim: one statement that the suite holds the subject to, with ``==``.

Purpose: a name, the parts of the subject that it runs, and a check that says what is wrong. A claim about a
distribution keeps both distributions at hand, so that a finding can say how far apart they are and whether the first
token alone shows it.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Protocol

from dspark.sampling.grammar import GrammarError
from dspark.sampling.row import RowError
from dspark.sampling.tickets import ResidualIdentityError, TicketError
from tests.lab.local_group import GroupError
from tests.lab.oracle import Prefix, SequenceDistribution
from tests.lab.proof.subject import Subject

# What a wrong step can run into before it gets a distribution wrong.
Refusals = (GrammarError, GroupError, ResidualIdentityError, RowError, RuntimeError, TicketError, ValueError)


@dataclass(frozen=True)
class Finding:
    """A failed claim, with the total variation of the joint and first-token distributions if they were compared."""

    text: str
    joint: Fraction | None = None
    first_token: Fraction | None = None


class Claim(Protocol):
    """A statement that is checked with ``cases`` comparisons, by running the ``parts`` of a ``Subject``."""

    @property
    def name(self) -> str: ...

    @property
    def parts(self) -> frozenset[str]: ...

    @property
    def cases(self) -> int: ...

    def check(self, subject: Subject) -> Finding | None:
        """Return what is wrong with ``subject``, or None if the claim holds."""
        ...


@dataclass(frozen=True)
class DistributionClaim:
    """The joint distribution that the subject gives is the wanted one, fraction by fraction.

    ``heads`` are the indices of first tokens in a sequence (two of them where two requests are one sequence).
    """

    name: str
    parts: frozenset[str]
    seen: Callable[[Subject], SequenceDistribution]
    wanted: Callable[[], SequenceDistribution]
    heads: tuple[int, ...] = (0,)
    cases: int = 1

    def check(self, subject: Subject) -> Finding | None:
        wanted = self.wanted()
        try:
            seen = self.seen(subject)
        except Refusals as refusal:
            return Finding(f"{type(refusal).__name__}: {refusal}")
        if seen == wanted:
            return None
        joint = total_variation(seen, wanted)
        first = max(total_variation(_marginal(seen, at), _marginal(wanted, at)) for at in self.heads)
        return Finding(f"total variation {float(joint):.3g}, of the first token {float(first):.3g}", joint, first)


@dataclass(frozen=True)
class FactClaim:
    """A statement with a check of its own; ``wrong`` says what does not hold, None when all does."""

    name: str
    parts: frozenset[str]
    wrong: Callable[[Subject], str | None]
    cases: int = 1

    def check(self, subject: Subject) -> Finding | None:
        try:
            text = self.wrong(subject)
        except Refusals as refusal:
            text = f"{type(refusal).__name__}: {refusal}"
        return None if text is None else Finding(text)


def parts(*names: str) -> frozenset[str]:
    """Names of ``Subject`` fields. Raises ValueError for one that does not exist."""
    unknown = set(names) - set(Subject.__dataclass_fields__)
    if unknown:
        raise ValueError(f"a subject has no {sorted(unknown)}")
    return frozenset(names)


def total_variation(one: SequenceDistribution, other: SequenceDistribution) -> Fraction:
    """Half the sum of the absolute differences."""
    return (
        sum((abs(one.get(s, Fraction(0)) - other.get(s, Fraction(0))) for s in one.keys() | other.keys()), Fraction(0))
        / 2
    )


def _marginal(distribution: SequenceDistribution, place: int) -> SequenceDistribution:
    found: SequenceDistribution = {}
    for sequence, share in distribution.items():
        key: Prefix = sequence[place : place + 1]
        found[key] = found.get(key, Fraction(0)) + share
    return found


def first_difference(pairs: Iterable[tuple[str, object, object]]) -> str | None:
    """The first (what, seen, wanted) whose sides differ, in words."""
    for what, seen, wanted in pairs:
        if seen != wanted:
            return f"{what}: {seen}, wanted {wanted}"
    return None


def about(claims: Sequence[Claim], part: str) -> list[Claim]:
    """The claims that run a part."""
    return [claim for claim in claims if part in claim.parts]
