"""The exact distribution of two requests under vLLM's adaptive verification, with the plugin's confidences.

vLLM takes the number of drafts to verify from an earlier round's confidences. This round's divide them: by survival,
and ties by request, then position. That rule is written anew here, and a slow test compares it with vLLM's kernel.

Invariant: the verification step is dspark's own, so this says nothing about vLLM's rejection sampler.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction
from functools import cache
from itertools import product
from math import prod

from dspark.sampling.stopping_rules import Number, StepCurve, StepLoad, best_budget, survivals
from dspark_proto import CONFIDENCE_MAX
from dspark_vllm.confidences import confidences_for_vllm
from tests.lab import oracle
from tests.lab.oracle import Prefix, SequenceDistribution
from tests.lab.proof.admission_rules import FIRST, SECOND, Confidence, verdicts_of
from tests.lab.proof.toys import Toy

Handed = Callable[[Sequence[int], bool], Sequence[float]]
"""A function from a worker's confidences, and whether the request has a seed, to the confidences that vLLM gets."""
Chains = tuple[tuple[Fraction, ...], ...]
DEPTH = LENGTH = 2
_CURVE = StepCurve({rows: Fraction(seconds) for rows, seconds in enumerate((10, 10, 11, 12, 20, 28), 1)})
"""Two requests get from none to two of their four drafts verified."""


def divided(budget: int, chains: Sequence[Sequence[Number]]) -> list[int]:
    """How many drafts of each request are verified."""
    ranked = sorted((-share, request) for request, chain in enumerate(chains) for share in survivals(chain))
    return [sum(request == place for _, request in ranked[:budget]) for place in range(len(chains))]


def adaptive_distribution(handed: Handed, head: Confidence, *, seeded: bool) -> SequenceDistribution:
    """Return the joint distribution of both requests' first tokens, concatenated.

    With ``seeded``, both have one prompt and one seed, and so share their drafts' random numbers at equal positions.
    Their texts are then not independent, and this is the distribution of the second alone, which loses the ties.
    """
    toys = (FIRST, FIRST if seeded else SECOND)

    def shown(toy: Toy, text: Prefix, drafts: Prefix) -> tuple[Fraction, ...]:
        units = [int(head(toy, text + drafts[:k]) * CONFIDENCE_MAX) for k in range(DEPTH)]
        return tuple(map(Fraction, handed(units, seeded)))

    @cache
    def distribution(texts: tuple[Prefix, ...], earlier: Chains) -> SequenceDistribution:
        running = [request for request, text in enumerate(texts) if len(text) < LENGTH]
        if not running:
            return {texts[1] if seeded else texts[0] + texts[1]: Fraction(1)}
        budget = best_budget([survivals(earlier[one]) for one in running], StepLoad(len(running), len(running)), _CURVE)
        found: SequenceDistribution = {}
        for drafts, share in _drafts(toys, texts, shared=seeded and len(texts[0]) == len(texts[1])):
            chains = tuple(map(shown, toys, texts, drafts, strict=True))
            depths = dict(zip(running, divided(budget, [chains[one] for one in running]), strict=True))
            ends = [_after(toys[one], texts[one], drafts[one], depths.get(one)) for one in range(2)]
            for (first, p), (second, r) in product(*ends):
                for tokens, rest in distribution((first, second), chains).items():
                    found[tokens] = found.get(tokens, Fraction(0)) + share * p * r * rest
        return found

    return distribution(((), ()), ((Fraction(1),) * DEPTH,) * 2)


def second_alone() -> SequenceDistribution:
    """What `adaptive_distribution` must be for requests with a seed."""
    return oracle.ancestral_distribution(FIRST.p, LENGTH)


def _drafts(toys: Sequence[Toy], texts: Sequence[Prefix], *, shared: bool) -> Iterator[tuple[list[Prefix], Fraction]]:
    """The drafts of both requests, from every value of their random numbers."""
    numbers = list(product(range(toys[0].grid.mass), repeat=DEPTH))
    drawn = [[_chain(toy, text, some) for some in numbers] for toy, text in zip(toys, texts, strict=True)]
    if shared:
        for pair, count in Counter(zip(*drawn, strict=True)).items():
            yield list(pair), Fraction(count, len(numbers))
        return
    for both in product(*(Counter(chains).items() for chains in drawn)):
        yield [chain for chain, _ in both], Fraction(prod(count for _, count in both), len(numbers) ** 2)


@cache
def _chain(toy: Toy, text: Prefix, numbers: tuple[int, ...]) -> Prefix:
    chain: Prefix = ()
    for number in numbers:
        row = toy.draft(text + chain)
        chain += (int(row.ids.repeat(row.counts)[number]),)
    return chain


def _after(toy: Toy, text: Prefix, drafts: Prefix, depth: int | None) -> list[tuple[Prefix, Fraction]]:
    """Return the distribution of the text after a round. ``depth`` is None once the request has left the batch."""
    if depth is None:
        return [(text, Fraction(1))]
    verdicts = verdicts_of(toy, text, drafts[:depth]).items()
    return [((*text, *drafts[: verdict.accepted], verdict.token)[:LENGTH], share) for verdict, share in verdicts]


def one_place_early(units: Sequence[int], seeded: bool) -> Sequence[float]:
    """A draft gets the confidence that was computed from it, as if the first were the anchor's."""
    return confidences_for_vllm([*units[1:], units[-1]], seeded)


def whatever_the_seed(units: Sequence[int], _seeded: bool) -> Sequence[float]:
    return confidences_for_vllm(units, seeded=False)
