"""Tier 2: the distribution of text that comes out of the real path: worker, wire, engine, HTTP.

Invariants: the tests are ``DECLARED``; samples are seeded, but adaptive depths follow the batches that happen to form,
so only the figures of ``run_fixed`` repeat; every series must show that it was drafted for; the expected distributions
come from ``target_distribution`` and from the target rows themselves, not from the path under test. Part of the
composition root, as ``served_pair``.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import numpy as np

from dspark.sampling.dry import DryPenalty
from dspark.sampling.logit_edits import LogitEdits
from dspark.sampling.philox import Domain, Keys
from dspark.sampling.processors import SamplingPolicy
from tests.lab.proof.chi_square import Outcome, chi_square, g_test, merged_cells
from tests.lab.proof.observer import (
    BLOCK,
    acceptance_test,
    best_token_test,
    correction_test,
    likeness_test,
    neighbour_test,
    place_test,
)
from tests.lab.proof.served_pair import PROMPT, SLOTS, Served
from tests.lab.proof.target_distribution import (
    Sampling,
    TokenDistribution,
    Tokens,
    conditional,
    marginal,
    target_distribution,
)
from tests.lab.proof.trials import Evidence, Rate

TIER = "2"
DEADLINE_MS = 5000
DRAFT_TEMPERATURE = 0.4
"""Drafts are colder than the target, so that q is far from p and corrections matter."""

PLAIN = Sampling(SamplingPolicy(1.0, top_k=3))
PROCESSED = Sampling(
    SamplingPolicy(0.8, 5, 0.9, 0.02, top_n_sigma=1.5, xtc_probability=0.3, xtc_threshold=0.15),
    LogitEdits(
        logit_bias={7: 0.5, 80: -0.5},
        presence_penalty=0.25,
        frequency_penalty=0.5,
        repetition_penalty=1.1,
        dry=DryPenalty(0.5, allowed_length=0),
    ),
)
JOINT = "joint of tokens 1 to 3"
_NUMBERS = {
    "acceptance, correction": (Domain.ACCEPTANCE, Domain.CORRECTION),
    "proposal, acceptance": (Domain.PROPOSAL, Domain.ACCEPTANCE),
    "proposal, correction": (Domain.PROPOSAL, Domain.CORRECTION),
    "target-only, bonus": (Domain.TARGET_ONLY, Domain.BONUS),
}
_DEPTH = 4
_TESTS = (
    f"ratio over HTTP: {JOINT}, chi2",
    f"ratio over HTTP: {JOINT}, G",
    "ratio over HTTP: two consecutive drafted tokens, chi2",
    "ratio over HTTP: token 2 given token 1, chi2",
    "ratio over HTTP: token 3 given tokens 1 and 2, chi2",
    f"processors over HTTP: {JOINT}, chi2",
    f"processors over HTTP: {JOINT}, G",
    f"match lane: {JOINT}, chi2",
    f"match lane: {JOINT}, G",
    "long texts, ratio: places in the target rows, chi2",
    "long texts, ratio: places of consecutive tokens, chi2",
    "long texts, ratio: how often the most likely token came, z",
    "long texts, ratio: the drafter's probability of committed tokens, z",
    *(f"acceptance of draft {place + 1} is sum min(p, q), z" for place in range(_DEPTH)),
    "long texts, ratio: places of corrections in the residual, chi2",
    *(f"numbers of {name} at one position are independent, chi2" for name in _NUMBERS),
    "proposal numbers of consecutive rounds are independent, chi2",
)
_BLOCK_TESTS = (
    f"block rule over HTTP: {JOINT}, chi2",
    f"block rule over HTTP: {JOINT}, G",
    "long texts, block rule: places in the target rows, chi2",
    "long texts, block rule: places of consecutive tokens, chi2",
    "long texts, block rule: how often the most likely token came, z",
)
DECLARED: tuple[tuple[str, str], ...] = tuple((TIER, name) for name in (*_TESTS, *_BLOCK_TESTS))


@dataclass(frozen=True)
class Sizes:
    """The sample sizes: ``short`` requests of four tokens per joint test, and ``long`` texts of ``length`` tokens."""

    short: int
    long: int
    length: int


def run(served: Served, sizes: Sizes, seed: int, evidence: Evidence, log: Callable[[str], None]) -> None:
    """Tier 2 on a pair that runs with the served settings."""
    plain = target_distribution(served.pair.target, PROMPT, PLAIN, 3)
    log(f"tier 2: {sizes.short} requests over HTTP, ratio lane")
    with drafted(served, evidence, TIER, "ratio over HTTP", sizes.short):
        _ratio(served, plain, request_seeds(seed, 0, sizes.short), evidence)
    log(f"tier 2: {sizes.short} requests over HTTP, all processors")
    with drafted(served, evidence, TIER, "processors over HTTP", sizes.short):
        _processors(served, request_seeds(seed, 1, sizes.short), evidence)
    log(f"tier 2: {sizes.short} requests, match lane")
    with drafted(served, evidence, TIER, "match lane", sizes.short):
        samples = firsts(served.many_in_lane("match", request_seeds(seed, 2, sizes.short), 4, 3), 3)
    joint_tests(evidence, TIER, "match lane: ", samples, plain, ("chi2", "G"))
    log(f"tier 2: {sizes.short} requests and {sizes.long} texts under the block rule")
    with served.block_rule(), drafted(served, evidence, TIER, "block rule", sizes.short + sizes.long):
        _block(served, plain, sizes, seed, evidence)
    _numbers(seed, evidence)
    _facts(served, seed, evidence)
    _cache_facts(served, seed, evidence)
    depth_fact(served, evidence, TIER)


def run_fixed(served: Served, sizes: Sizes, seed: int, evidence: Evidence, log: Callable[[str], None]) -> None:
    """The part that needs a fixed depth: every place of a round must be reached, and a seed must give one text."""
    log(f"tier 2: {sizes.long} texts of {sizes.length} tokens at a fixed depth")
    _long(served, sizes, seed, evidence)
    seeds = request_seeds(seed, 4, 3)
    alone = [[served.tokens(seed=s, max_tokens=24, temperature=1.0) for s in seeds] for _ in range(2)]
    name = "at a fixed depth the same seed gives the same text"
    evidence.fact(TIER, name, alone[0] == alone[1], "3 seeds, 24 tokens each")


@contextmanager
def drafted(
    served: Served, evidence: Evidence, tier: str, series: str, requests: int, *, copied: bool = False
) -> Iterator[None]:
    """A series says nothing about a source unless many of its drafts were accepted, and some rejected."""
    before = served.drafts(copied=copied)
    yield
    verified, accepted = (now - start for now, start in zip(served.drafts(copied=copied), before, strict=True))
    holds = accepted >= requests / 4 and verified - accepted >= requests / 20
    source = "copies" if copied else "drafts of the worker"
    detail = f"{accepted:.0f} of {verified:.0f} verified {source} accepted in {requests} requests"
    evidence.fact(tier, f"{series}: drafts were accepted and rejected", holds, detail)


def depth_fact(served: Served, evidence: Evidence, tier: str) -> None:
    """Adaptive depth has acted: drafts that were asked for, and not lost, were left unverified."""
    # Drafts are expensive only in a full batch. One request's choices fill it, however quick the clients were so far.
    served.complete(n=SLOTS, max_tokens=64, temperature=1.0, seed=0)
    asked, verified = (served.count(f"spec_decode_num_{name}_tokens_total") for name in ("draft", "verified"))
    cut = asked - verified - _DEPTH * served.count("proposal_discards_total")
    evidence.fact(tier, "the early stop cut proposals", cut > 0, f"at least {cut:.0f} of {asked:.0f} drafts")


def request_seeds(seed: int, series: int, count: int) -> list[int]:
    """Seeds that no two series of one run share."""
    start = seed * 100_000_000 + series * 1_000_000
    return list(range(start, start + count))


def firsts(texts: Sequence[Tokens], length: int) -> list[Tokens]:
    """The first tokens of each text: the first comes from the prefill, the others have been drafted."""
    return [text[:length] for text in texts]


def joint_tests(
    evidence: Evidence,
    tier: str,
    of: str,
    samples: Sequence[Tokens],
    distribution: TokenDistribution,
    kinds: Sequence[str],
) -> None:
    """Declared tests of a joint distribution."""
    make: Mapping[str, Callable[[list[list[tuple[float, float]]]], Outcome]] = {"chi2": chi_square, "G": g_test}
    for kind in kinds:
        evidence.test(tier, f"{of}{JOINT}, {kind}", len(samples), partial(_joint, make[kind], samples, distribution))


def _joint(
    make: Callable[[list[list[tuple[float, float]]]], Outcome],
    samples: Sequence[Tokens],
    distribution: TokenDistribution,
) -> Outcome:
    return make([_cells(samples, distribution)])


def _cells(samples: Sequence[Tokens], distribution: TokenDistribution) -> list[tuple[float, float]]:
    return merged_cells(Counter(samples), distribution)  # type: ignore[arg-type]


def _ratio(served: Served, distribution: TokenDistribution, seeds: Sequence[int], evidence: Evidence) -> None:
    samples = firsts(served.many(seeds, max_tokens=4, **PLAIN.body()), 3)
    joint_tests(evidence, TIER, "ratio over HTTP: ", samples, distribution, ("chi2", "G"))
    pairs = [sample[1:] for sample in samples]
    evidence.test(TIER, _TESTS[2], len(pairs), lambda: chi_square([_cells(pairs, marginal(distribution, (1, 2)))]))
    for given, name in ((1, _TESTS[3]), (2, _TESTS[4])):
        evidence.test(TIER, name, len(samples), partial(_given, samples, distribution, given))


def _given(samples: Sequence[Tokens], distribution: TokenDistribution, given: int) -> Outcome:
    """The next token within each class of equal prefixes; classes too small for two cells say nothing."""
    groups = []
    for prefix, following in conditional(distribution, given).items():
        next_tokens = [sample[given : given + 1] for sample in samples if sample[:given] == prefix]
        if next_tokens:
            groups.append(_cells(next_tokens, following))
    return chi_square([cells for cells in groups if len(cells) > 1])


def _processors(served: Served, seeds: Sequence[int], evidence: Evidence) -> None:
    distribution = target_distribution(served.pair.target, PROMPT, PROCESSED, 3)
    samples = firsts(served.many(seeds, max_tokens=4, **PROCESSED.body()), 3)
    joint_tests(evidence, TIER, "processors over HTTP: ", samples, distribution, ("chi2", "G"))


def _long(served: Served, sizes: Sizes, seed: int, evidence: Evidence) -> None:
    """Every position of long texts, each against its own target row."""
    served.observer.clear()
    served.many(request_seeds(seed, 3, sizes.long), max_tokens=sizes.length, temperature=1.0)
    committed = served.observer.committed
    judged = served.observer.judged
    corrected = served.observer.corrected
    evidence.test(TIER, _TESTS[12], len(judged), lambda: likeness_test(judged))
    evidence.test(TIER, _TESTS[13 + _DEPTH], len(corrected), lambda: correction_test(corrected))
    for name, test in zip(_TESTS[9:12], (place_test, neighbour_test, best_token_test), strict=True):
        evidence.test(TIER, name, len(committed), partial(test, committed))
    for place in range(_DEPTH):
        drafts = [draft for draft in judged if draft.place == place]
        evidence.test(TIER, _TESTS[13 + place], len(drafts), partial(acceptance_test, drafts))
        if drafts:
            seen = sum(draft.accepted for draft in drafts) / len(drafts)
            expected = sum(draft.probability for draft in drafts) / len(drafts)
            evidence.rates.append(Rate(place + 1, len(drafts), seen, expected))


def _block(served: Served, distribution: TokenDistribution, sizes: Sizes, seed: int, evidence: Evidence) -> None:
    """The same distributions where proposals are verified as a whole."""
    seeds = request_seeds(seed, 5, sizes.short + sizes.long)
    samples = firsts(served.many(seeds[: sizes.short], max_tokens=4, **PLAIN.body()), 3)
    joint_tests(evidence, TIER, "block rule over HTTP: ", samples, distribution, ("chi2", "G"))
    served.observer.clear()
    served.many(seeds[sizes.short :], max_tokens=sizes.length, temperature=1.0)
    committed = served.observer.committed
    for name, test in zip(_BLOCK_TESTS[2:], (place_test, neighbour_test, best_token_test), strict=True):
        evidence.test(TIER, name, len(committed), partial(test, committed))
    judged = sum(token.lane == BLOCK for token in committed)
    evidence.fact(TIER, "tokens came from the block rule", judged > 0, f"{judged} of {len(committed)}")


def _numbers(seed: int, evidence: Evidence) -> None:
    """Numbers of the keys themselves, two uses at a time, top three bits of each."""
    count = 6400
    keys = [Keys(seed * count + i, 0, 1) for i in range(count)]
    for name, (one, other) in _NUMBERS.items():
        numbers = [(key.draw64(one, 7), key.draw64(other, 7)) for key in keys]
        test = f"numbers of {name} at one position are independent, chi2"
        evidence.test(TIER, test, count, partial(_pairs, numbers))
    again = [(key.draw64(Domain.PROPOSAL, 7), Keys(key.seed, 0, 2).draw64(Domain.PROPOSAL, 7)) for key in keys]
    evidence.test(TIER, _TESTS[-1], count, lambda: _pairs(again))


def _pairs(numbers: Sequence[tuple[int, int]]) -> Outcome:
    cells = [(one >> 61) * 8 + (two >> 61) for one, two in numbers]
    counts = np.bincount(cells, minlength=64)
    return chi_square([[(float(seen), len(numbers) / 64) for seen in counts]])


def _facts(served: Served, seed: int, evidence: Evidence) -> None:
    prompts = [[(start * 37 + i * 11) % 256 for i in range(5 + start)] for start in range(8)]
    bodies: list[dict[str, object]] = [{"prompt": prompt, "max_tokens": 24, "temperature": 0.0} for prompt in prompts]
    on, off = (served.each([{**body, "dspark_speculate": drafted} for body in bodies]) for drafted in (True, False))
    name = "greedy text is the same with speculation on and off"
    evidence.fact(TIER, name, on == off, f"{len(prompts)} prompts, 24 tokens each")
    seeds = request_seeds(seed, 4, 8)
    stats = served.complete(max_tokens=48, temperature=1.0, seed=seeds[0])["speculation"]
    is_mixed = stats["lane"] == "ratio" and 0 < stats["accepted"] < stats["verified"]
    evidence.fact(TIER, "drafts were verified, and some but not all accepted", is_mixed, str(stats))


def _cache_facts(served: Served, seed: int, evidence: Evidence) -> None:
    """Prompts that share more than a prefill chunk, so that they hit the cache on torch too."""
    stem = [(seed + i * 7) % 256 for i in range(272)]

    def answers(salt: Callable[[int], str]) -> list[tuple[object, object]]:
        bodies = [{"prompt": [*stem, last], "cache_salt": salt(last)} for last in range(4)]
        choices = [served.complete(**body, max_tokens=8, temperature=0.0, logprobs=1)["choices"][0] for body in bodies]
        return [(one["dspark"]["token_ids"], one["logprobs"]["token_logprobs"][0]) for one in choices]

    fresh = answers(lambda last: f"fresh {last}")
    before = served.count("prefix_cache_hits_total")
    cached = answers(lambda _: "shared")
    hits = served.count("prefix_cache_hits_total")
    name = "a cached prefix gives the tokens and the first logprob of a fresh one"
    evidence.fact(TIER, name, cached == fresh and hits > before, f"{hits - before:.0f} tokens of 4 prompts were cached")
    if served.spark.engine.core.model.description.cuts_anywhere:  # on torch a hit is at least a prefill chunk long
        queries = served.count("prefix_cache_queries_total")
        detail = f"{hits:.0f} of {queries:.0f} prompt tokens"
        evidence.fact(TIER, "the sampled requests began from the prefix cache", hits > queries / 4, detail)
