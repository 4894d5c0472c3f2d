"""Tier 0: exact joint distributions by enumeration.

It covers every acceptance mode, depth, support, processor, shard split and admission rule.

Invariants: no randomness and no tolerance; distributions are fractions and compared with ``==``. The one exception is
the claim about the serving constants, whose coin of 2**64 values rounds: it has a proven bound.

This tier covers every acceptance mode, depth, support, logit processor, split between ranks and stopping rule.
`draft_sources` runs the production code for chains, working ahead and prompt lookup. There, the more the draft model
computes for a reply, the likelier that reply is to be late.
"""

from collections.abc import Callable, Iterator, Sequence
from copy import replace
from fractions import Fraction
from functools import partial

from dspark.sampling.processors import SamplingPolicy
from dspark.sampling.row import RowError, RowFault
from dspark.sampling.stopping_rules import EarlyStop, FixedBudget, StoppingRule
from dspark.sampling.tickets import STANDARD
from tests.lab import oracle
from tests.lab.fixed_depth import FixedDepth
from tests.lab.oracle import Prefix, SequenceDistribution
from tests.lab.proof.admission_rules import (
    A_CURVE,
    APPENDIX_A,
    Confidence,
    Memory,
    Threshold,
    admitted_distribution,
    appendix_a_head,
    erratic,
    global_argmax,
    independent_distribution,
    only_zero_head,
    overlap,
    pair_distribution,
    remembering_distribution,
    saturated,
    stopping,
    uniform_toy,
)
from tests.lab.proof.block_steps import TINY, exact_block_grid, expected_accepted
from tests.lab.proof.claims import Claim, DistributionClaim, FactClaim, first_difference, parts, total_variation
from tests.lab.proof.draft_sources import ahead_distribution, chain_distribution, prompt_lookup_distribution
from tests.lab.proof.edited_toys import EDITED_TOYS
from tests.lab.proof.shard_steps import sharded_distribution
from tests.lab.proof.subject import Subject
from tests.lab.proof.toys import (
    MEDIUM,
    SMALL,
    Step,
    Toy,
    joint_distribution,
    proposals,
    round_distribution,
    verdict_distribution,
)
from tests.lab.proof.vllm_admission import adaptive_distribution, second_alone
from tests.lab.proof.worker_steps import FAULTY_DENSE, FAULTY_SPARSE, SOUND_DENSE, SOUND_SPARSE

PLAIN = Toy("draft misses a token", MEDIUM)
TOP_K = Toy("top-k target", SMALL, vocab=4, support=3, policy=SamplingPolicy(top_k=2))
TOP_P = Toy("top-p target", SMALL, vocab=4, policy=SamplingPolicy(0.8, 0, 0.7))
MIN_P = Toy("min-p target", SMALL, vocab=4, policy=SamplingPolicy(1.0, 0, 1.0, 0.4))
GREEDY = Toy("temperature 0", MEDIUM, policy=SamplingPolicy(temperature=0.0))
COLD_DRAFT = Toy("colder draft", MEDIUM, support=3, draft_temperature=0.5)
ONE_ENTRY = Toy("one-entry rows", SMALL, support=1)
DENSE = Toy("dense rows", SMALL, vocab=4, support=4)
TOYS = (PLAIN, TOP_K, TOP_P, MIN_P, GREEDY, COLD_DRAFT, ONE_ENTRY, DENSE)
COLD = (GREEDY, Toy("temperature 0, dense rows", SMALL, vocab=4, support=4, policy=SamplingPolicy(temperature=0.0)))
NARROW = Toy("two tokens", SMALL, vocab=2)
ZOO_TOYS = (replace(PLAIN, grid=SMALL), TOP_K, replace(COLD_DRAFT, grid=SMALL))
SPLITS = {"two shards": (0, 1, 3), "an empty shard": (0, 2, 2, 3), "one token each": (0, 1, 2, 3)}
MASKED = Toy("masked shard", SMALL, vocab=4, policy=SamplingPolicy(top_k=1, temperature=0.7))


def claims(*, long: bool = False) -> list[Claim]:
    """All of Tier 0; ``long`` adds depths and lengths that take minutes."""
    found: list[Claim] = [*_lanes(), *_rounds(), *_edited(4 if long else 3), *_shards(), *_admission(), *_other()]
    found += _sources(("ratio", "block", "match"))
    if long:
        found += _deep()
    return found


def zoo_claims() -> list[Claim]:
    """The small claims that mutants are shown to: all parts, few cases."""
    ratio = [_lane_claim("ratio", toy, 1, 2) for toy in ZOO_TOYS]
    ratio += [_lane_claim("ratio", toy, 2, 3) for toy in ZOO_TOYS]
    lanes = [_lane_claim("match", toy, depth, 2) for toy in ZOO_TOYS for depth in (1, 2)]
    lanes += [_lane_claim("greedy", toy, 2, 3) for toy in COLD]
    lanes += [_lane_claim("block", replace(toy, grid=TINY), 2, 3) for toy in (*ZOO_TOYS, DENSE)]
    lanes.append(_lane_claim("block", replace(NARROW, grid=TINY), 3, 3))
    sources = _sources(("ratio",), few=True)
    return [*ratio, *lanes, *_edited(3, depths=(1, 2)), *_shards(few=True), *_admission(), *_other(), *sources]


# --- lanes -----------------------------------------------------------------------------------------------------------


def _target(toy: Toy, length: int) -> Callable[[], SequenceDistribution]:
    return lambda: oracle.ancestral_distribution(toy.p, length)


def _lane_claim(lane: str, toy: Toy, depth: int, length: int) -> DistributionClaim:
    def seen(subject: Subject) -> SequenceDistribution:
        step: Step = getattr(subject, lane)
        return joint_distribution(toy, depth, length, step, subject.drawn)

    name = f"{lane}, {toy.name}, depth {depth}: joint distribution of {length} tokens"
    return DistributionClaim(name, parts(lane, "drawn"), seen, _target(toy, length))


def _lanes() -> Iterator[DistributionClaim]:
    for lane in ("ratio", "match"):
        for toy in TOYS:
            yield from (_lane_claim(lane, toy, depth, 3) for depth in (0, 1, 2))
        yield _lane_claim(lane, replace(PLAIN, grid=SMALL), 3, 3)
        yield _lane_claim(lane, NARROW, 4, 3)
    for toy in (replace(toy, grid=TINY) for toy in TOYS):
        yield from (_lane_claim("block", toy, depth, 3) for depth in (0, 1, 2))
    yield _lane_claim("block", replace(PLAIN, grid=TINY), 3, 3)
    yield _lane_claim("block", replace(NARROW, grid=TINY), 4, 3)
    for toy in COLD:
        yield from (_lane_claim("greedy", toy, depth, 3) for depth in range(5))


def _deep() -> Iterator[DistributionClaim]:
    for lane in ("ratio", "match"):
        for toy in TOYS:
            yield _lane_claim(lane, toy, 2, 4)
            yield _lane_claim(lane, replace(toy, grid=SMALL), 3, 4)
        yield _lane_claim(lane, NARROW, 4, 5)
        yield _lane_claim(lane, replace(PLAIN, grid=SMALL), 4, 4)
    for toy in TOYS:
        yield _lane_claim("block", replace(toy, grid=TINY), 2, 4)
        finer = replace(toy, name=f"{toy.name}, finer grid", grid=exact_block_grid(8, 16))
        yield _lane_claim("block", finer, 2, 3)
    yield _lane_claim("block", replace(PLAIN, grid=TINY), 4, 4)


def _rounds() -> Iterator[Claim]:
    """Yield the claims about one round, which cover both its tokens and how many it appends."""
    for toy in TOYS:
        for prefix in ((), (0,), (1, 2)):
            name = f"{toy.name}, after {list(prefix)}: one round of depth 2"
            wanted = (oracle.round_distribution, oracle.match_round_distribution)
            for lane, distribution in zip(("ratio", "match"), wanted, strict=True):
                yield DistributionClaim(
                    f"{lane}, {name}",
                    parts(lane, "drawn"),
                    partial(_one_round, lane, toy, prefix),
                    partial(distribution, toy.p, toy.q, prefix, 2),
                )
    yield FactClaim("first draft is accepted with sum min(p, q) and sum p q", parts("ratio", "match"), _acceptance, 4)
    yield FactClaim("block: drafts accepted as its definition says", parts("block"), _block_acceptance, 4)
    yield FactClaim("block: no fewer drafts accepted than token by token", frozenset(), _block_gain, 6)
    yield FactClaim(
        "serving constants: joint distribution of two tokens within 12 / 2**64", parts("ratio"), _serving_constants
    )


def _one_round(lane: str, toy: Toy, prefix: Prefix, subject: Subject) -> SequenceDistribution:
    return round_distribution(toy, prefix, 2, getattr(subject, lane), subject.drawn)


def _acceptance(subject: Subject) -> str | None:
    """Check the acceptance rates. An exact but wasteful rule would keep every distribution and fail this."""
    pairs = []
    for toy in (PLAIN, TOP_K):
        p = toy.p(())
        q = toy.q(())
        wanted = sum(map(min, p, q, strict=True)), sum((a * b for a, b in zip(p, q, strict=True)), Fraction(0))
        for lane, rate in zip(("ratio", "match"), wanted, strict=True):
            pairs.append((f"{lane}, {toy.name}", _accepted(toy, getattr(subject, lane)), rate))
    return first_difference(pairs)


def _block_acceptance(subject: Subject) -> str | None:
    pairs = []
    for toy in (replace(PLAIN, grid=TINY), replace(COLD_DRAFT, grid=TINY)):
        for depth in (1, 2):
            wanted = expected_accepted(toy, depth, block=True)
            pairs.append((f"{toy.name}, depth {depth}", _accepted(toy, subject.block, depth), wanted))
    return first_difference(pairs)


def _block_gain(_: Subject) -> str | None:
    """Check that block verification accepts no fewer drafts, at the serving constants and up to rounding.

    Toys whose q misses a token gain too.
    """
    pairs = []
    for toy in (Toy("standard", STANDARD), Toy("standard, colder", STANDARD, support=3, draft_temperature=0.5)):
        for depth in (1, 2, 3):
            block, token = (expected_accepted(toy, depth, block=rule) for rule in (True, False))
            floors = Fraction(depth * toy.vocab**depth, STANDARD.total)
            pairs.append((f"{toy.name}, depth {depth}", block + floors >= token, True))
    return first_difference(pairs)


def _accepted(toy: Toy, step: Step, depth: int = 1) -> Fraction:
    total = Fraction(0)
    for case, share in proposals(toy, (), depth):
        distribution = verdict_distribution(partial(step, case), toy.grid.coin)
        total += share * sum(probability * verdict.accepted for verdict, probability in distribution.items())
    return total


def _serving_constants(subject: Subject) -> str | None:
    """Each decision is off by less than 2**-64, and there are at most 12 of them."""
    toy = Toy("standard", STANDARD)
    distance = total_variation(joint_distribution(toy, 1, 2, subject.ratio), oracle.ancestral_distribution(toy.p, 2))
    return None if distance < Fraction(12, 2**64) else f"total variation {float(distance):.3g}"


# --- processors, shards ----------------------------------------------------------------------------------------------


def _edited(length: int, depths: tuple[int, ...] = (0, 1, 2, 3)) -> Iterator[DistributionClaim]:
    for toy in EDITED_TOYS:
        for depth in depths:
            yield DistributionClaim(
                f"processors, {toy.name}, depth {depth}: joint distribution of {length} tokens",
                parts("edited"),
                partial(_edited_distribution, toy, depth, length),
                _target(toy, length),
            )


def _edited_distribution(toy: Toy, depth: int, length: int, subject: Subject) -> SequenceDistribution:
    return joint_distribution(toy, depth, length, subject.edited)


def _sharded_distribution(
    toy: Toy, bounds: tuple[int, ...], depth: int, length: int, subject: Subject
) -> SequenceDistribution:
    return sharded_distribution(toy, bounds, depth, length, subject.sharded)


def _shards(*, few: bool = False) -> Iterator[DistributionClaim]:
    cases: list[tuple[str, Toy, tuple[int, ...], int, int]] = [
        (name, replace(PLAIN, grid=SMALL), bounds, 1, 2) for name, bounds in SPLITS.items()
    ]
    cases += [("a shard without mass", MASKED, bounds, 1, 2) for bounds in ((0, 2, 4), (0, 3, 4), (0, 1, 4))]
    if few:
        cases = [case for case in cases if len(case[2]) == 3]
    else:
        cases.append(("two shards", DENSE, (0, 2, 4), 2, 2))
    for name, toy, bounds, depth, length in cases:
        yield DistributionClaim(
            f"{name} {list(bounds)}, {toy.name}, depth {depth}: joint distribution of {length} tokens",
            parts("sharded"),
            partial(_sharded_distribution, toy, bounds, depth, length),
            _target(toy, length),
        )
    standard = Toy("standard", STANDARD)
    yield DistributionClaim(
        "two shards at the serving constants: one round of depth 1 as over the whole row",
        parts("sharded"),
        lambda subject: sharded_distribution(standard, (0, 1, 3), 1, 1, subject.sharded),
        lambda: joint_distribution(standard, 1, 1),
    )


# --- admission -------------------------------------------------------------------------------------------------------

_RULES: dict[str, StoppingRule] = {
    "fixed depth 1": FixedDepth(1),
    "fixed budget 1": FixedBudget(1),
    "threshold": Threshold(Fraction(1, 2)),
}
_HEADS: dict[str, Confidence] = {"perfect head": overlap, "erratic head": erratic}


def _admission() -> Iterator[Claim]:
    toys = (replace(PLAIN, grid=SMALL), Toy("colder draft", SMALL, support=3, draft_temperature=0.5))
    for toy in toys:
        for head_name, head in _HEADS.items():
            yield DistributionClaim(
                f"early stop, {toy.name}, {head_name}: joint distribution of 3 tokens",
                parts("admission"),
                partial(_admitted_distribution, toy, head),
                _target(toy, 3),
            )
            for rule_name, rule in _RULES.items():
                yield DistributionClaim(
                    f"{rule_name}, {toy.name}, {head_name}: joint distribution of 3 tokens",
                    frozenset(),
                    partial(_stopped_distribution, toy, head, rule),
                    _target(toy, 3),
                )
    for head_name, head in _HEADS.items():
        yield DistributionClaim(
            f"early stop of a block, {head_name}: joint distribution of 3 tokens",
            parts("admission", "block"),
            partial(_admitted_block, replace(PLAIN, grid=TINY), head),
            _target(replace(PLAIN, grid=TINY), 3),
        )
    yield DistributionClaim(
        "DSpark appendix A: joint distribution of 2 tokens",
        parts("admission"),
        lambda subject: admitted_distribution(APPENDIX_A, 2, 2, subject.admission, appendix_a_head),
        _target(APPENDIX_A, 2),
    )
    for head_name, head in {**_HEADS, "saturated head": saturated}.items():
        yield DistributionClaim(
            f"two requests share a budget, {head_name}: joint distribution of 2 tokens each",
            parts("shared"),
            partial(_pair_distribution, head),
            partial(independent_distribution, 2),
            heads=(0, 2),
        )
    yield DistributionClaim(
        "rounds that remember discarded drafts: joint distribution of 3 tokens",
        parts("memory"),
        lambda subject: remembering_distribution(APPENDIX_A, subject.memory, 3),
        _target(APPENDIX_A, 3),
    )
    yield from _in_vllm()


def _in_vllm() -> Iterator[DistributionClaim]:
    for head_name, head in {**_HEADS, "saturated head": saturated}.items():
        name = f"vLLM's adaptive verification, {head_name}"
        yield DistributionClaim(
            f"{name}: joint distribution of 2 tokens of each of two requests",
            parts("handed"),
            partial(_adaptive_distribution, head, False),
            partial(independent_distribution, 2),
            heads=(0, 2),
        )
        yield DistributionClaim(
            f"{name}: joint distribution of 2 tokens beside a request of the same seed",
            parts("handed"),
            partial(_adaptive_distribution, head, True),
            second_alone,
        )


def _adaptive_distribution(head: Confidence, seeded: bool, subject: Subject) -> SequenceDistribution:
    return adaptive_distribution(subject.handed, head, seeded=seeded)


def _admitted_distribution(toy: Toy, head: Confidence, subject: Subject) -> SequenceDistribution:
    return admitted_distribution(toy, 2, 3, subject.admission, head)


def _admitted_block(toy: Toy, head: Confidence, subject: Subject) -> SequenceDistribution:
    return admitted_distribution(toy, 2, 3, subject.admission, head, subject.block)


def _stopped_distribution(toy: Toy, head: Confidence, rule: StoppingRule, _: Subject) -> SequenceDistribution:
    return admitted_distribution(toy, 2, 3, stopping(rule), head)


def _pair_distribution(head: Confidence, subject: Subject) -> SequenceDistribution:
    return pair_distribution(subject.shared, head, 2)


# --- sources of drafts without taps ----------------------------------------------------------------------------------


_WAYS_OF_WORKING_AHEAD = {
    "drawn": {"experts": False, "trees": True},
    "prepared without draws": {"experts": True, "trees": True},
    "prepared up to its first draw": {"experts": False, "trees": False},
}


def _sources(lanes: Sequence[str], *, few: bool = False) -> Iterator[DistributionClaim]:
    """Yield the claims about draft sources. Each names only its source's part, as other mutants have cheaper ones."""
    for lane in lanes:
        toy = replace(PLAIN, grid=TINY if lane == "block" else SMALL)
        distributions: dict[tuple[str, str, int], Callable[[Subject], SequenceDistribution]] = {
            ("a chain stops by its survival", "chain", 3): partial(_chain, toy, lane, False),
            ("a chain stops, then the early stop", "chain", 3): partial(_chain, toy, lane, True),
            ("a slow chain may be late", "chain", 3): partial(_late_chain, toy, lane, False),
            ("a chain with slow experts may be late", "chain", 3): partial(_late_chain, toy, lane, True),
            ("copies alone", "source", 4): partial(_prompt_lookup, toy, lane, False, False),
            ("copies and a prediction beside a worker", "source", 4): partial(_prompt_lookup, toy, lane, True, True),
        }
        for slices in (2,) if few else (2, 20):  # after 2, the STEP comes before the guesses are finished
            for verb, drafter in _WAYS_OF_WORKING_AHEAD.items():
                name = f"a reply {verb} in up to {slices} passes"
                distributions[name, "ahead", 3] = partial(_ahead, toy, lane, slices, drafter)
        for (name, part, length), distribution in distributions.items():
            yield DistributionClaim(
                f"{lane}, {name}: joint distribution of {length} tokens",
                parts(part),
                distribution,
                _target(toy, length),
            )


def _chain(toy: Toy, lane: str, cut: bool, subject: Subject) -> SequenceDistribution:
    return chain_distribution(toy, subject.chain, getattr(subject, lane), subject.admission if cut else len)


def _late_chain(toy: Toy, lane: str, experts: bool, subject: Subject) -> SequenceDistribution:
    return chain_distribution(toy, subject.chain, getattr(subject, lane), late=True, experts=experts)


def _ahead(toy: Toy, lane: str, slices: int, drafter: dict[str, bool], subject: Subject) -> SequenceDistribution:
    return ahead_distribution(toy, subject.ahead, getattr(subject, lane), slices, **drafter)


def _prompt_lookup(toy: Toy, lane: str, predicted: bool, beside: bool, subject: Subject) -> SequenceDistribution:
    return prompt_lookup_distribution(toy, subject.source, getattr(subject, lane), predicted=predicted, beside=beside)


# --- seed regressions, replies ---------------------------------------------------------------------------------------


def _other() -> Iterator[Claim]:
    yield FactClaim(
        "seed regressions: 3/4 instead of 1/2, DSpark appendix A, 0.73 instead of 0.7",
        frozenset(),
        _seed_regressions,
        12,
    )
    yield FactClaim("faulty sparse replies are refused", parts("read_sparse"), _sparse_refusals, len(FAULTY_SPARSE))
    yield FactClaim("faulty dense replies are refused", parts("read_dense"), _dense_refusals, len(FAULTY_DENSE))


def _first(distribution: SequenceDistribution, vocab: int, place: int = 0) -> list[Fraction]:
    return [sum((p for tokens, p in distribution.items() if tokens[place] == v), Fraction(0)) for v in range(vocab)]


def _seed_regressions(_: Subject) -> str | None:
    """The wrong rules give the wrong numbers of the documents, to the fraction; the right ones the right numbers."""
    pairs: list[tuple[str, object, object]] = []
    for v in (2, 3, 4):
        toy = uniform_toy(v)

        def keep_zero(chain: Sequence[Fraction]) -> int:
            return int(chain[1])

        biased = _first(admitted_distribution(toy, 2, 1, keep_zero, only_zero_head), v)
        wanted = [Fraction(2 * v - 1, v * v)] + [Fraction(v - 1, v * v)] * (v - 1)
        pairs.append((f"admit only token 0 of {v}", biased, wanted))
        fixed = _first(admitted_distribution(toy, 2, 1, stopping(FixedDepth(1)), only_zero_head), v)
        pairs.append((f"fixed depth on {v}", fixed, [Fraction(1, v)] * v))
    wrong = [Fraction(17, 20), Fraction(3, 20)]
    right = [Fraction(7, 10), Fraction(3, 10)]
    search = _first(admitted_distribution(APPENDIX_A, 2, 1, global_argmax(A_CURVE), appendix_a_head), 2)
    pairs.append(("appendix A, global search", search, wrong))
    stops = _first(admitted_distribution(APPENDIX_A, 2, 1, _early_stop_of_appendix_a, appendix_a_head), 2)
    pairs.append(("appendix A, early stop", stops, right))
    reused, fresh = (remembering_distribution(APPENDIX_A, Memory(same), 2) for same in (True, False))
    pairs.append(("fresh numbers", _first(fresh, 2, 1), right))
    pairs.append(("numbers used again are biased", _first(reused, 2, 1) != right, True))
    return first_difference(pairs)


def _early_stop_of_appendix_a(chain: Sequence[Fraction]) -> int:
    """Algorithm 1 on the step curve of the appendix."""
    return stopping(EarlyStop(A_CURVE))(chain)


def _refused_with(read: Callable[[], object]) -> RowFault | None:
    try:
        read()
    except RowError as error:
        return error.code
    return None


def _sparse_refusals(subject: Subject) -> str | None:
    read = subject.read_sparse
    pairs = [(fault, _refused_with(partial(reply.read, read)), fault) for fault, reply in FAULTY_SPARSE.items()]
    return first_difference([("a sound reply", _refused_with(lambda: SOUND_SPARSE.read(read)), None), *pairs])


def _dense_refusals(subject: Subject) -> str | None:
    read = subject.read_dense
    pairs = [(fault, _refused_with(partial(reply.read, read)), fault) for fault, reply in FAULTY_DENSE.items()]
    return first_difference([("a sound reply", _refused_with(lambda: SOUND_DENSE.read(read)), None), *pairs])
