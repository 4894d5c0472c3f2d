"""Tiers 2 and 3 for the other draft sources: draft models, MTP, DFlash 2, prompt lookup and remembered answers.

Invariants: as in ``tier2``. Every series has the same tests, and fails unless its own source was accepted and rejected
in it. Part of the composition root, as ``served_pair``.

The series with prompt lookup allow only three tokens, which the drafter does not know, so they may log the alarm
`zero_acceptance`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import replace
from dataclasses import dataclass
from functools import partial
from typing import Any

from dspark.random_models.tiny_pair import byte_tokenizer
from dspark.sampling.logit_edits import LogitEdits
from dspark.sampling.processors import SamplingPolicy
from tests.lab.proof import pauses, tier2, tier3
from tests.lab.proof.observer import Observer, best_token_test, neighbour_test, place_test
from tests.lab.proof.served_pair import PROMPT, Pair, Served, Worker, serve
from tests.lab.proof.target_distribution import Sampling, target_distribution
from tests.lab.proof.tier2 import TIER, Sizes
from tests.lab.proof.trials import Evidence
from tests.support.tiny_variants import LETTERS

Log = Callable[[str], None]
_FEW = Sampling(SamplingPolicy(2.0, top_k=3), LogitEdits(logit_bias=dict.fromkeys(LETTERS, 50.0)))
"""Texts of three letters repeat themselves, and can be written into a `prediction`."""
_QUESTION = "aabacbbcca" * 2


@dataclass(frozen=True)
class Series:
    """A series of requests that tests one source of drafts.

    With ``copied``, that source is prompt lookup. ``ahead`` says whether the worker must work ahead, or is None if that
    is not checked.
    """

    name: str
    copied: bool
    ahead: bool | None = None
    predicted: bool = False


BESIDE = Series("copies beside DSpark", copied=True)
IN_TURN = Series("draft model in turn", copied=False, ahead=False)
AHEAD = Series("draft model working ahead", copied=False, ahead=True)
BESIDE_MODEL = Series("copies and a prediction beside a draft model", copied=True, predicted=True)
ALONE = Series("copies alone", copied=True)
PREDICTED = Series("a prediction alone", copied=True, predicted=True)
PAUSING = Series("draft model between pauses", copied=False)
TRANSLATED = Series("draft model with another tokenizer", copied=False)
MTP = Series("MTP head of a recurrent target", copied=False)
REMEMBERING = Series("draft model that remembers answers", copied=False, ahead=True)
EARLIER = Series("copies from earlier answers", copied=True)
DFLASH2 = Series("DFlash 2 with a sliding window", copied=False)
SERIES = (
    BESIDE,
    IN_TURN,
    AHEAD,
    BESIDE_MODEL,
    ALONE,
    PREDICTED,
    PAUSING,
    TRANSLATED,
    MTP,
    REMEMBERING,
    EARLIER,
    DFLASH2,
)
_LONG_TESTS = {
    "places in the target rows, chi2": place_test,
    "places of consecutive tokens, chi2": neighbour_test,
    "how often the most likely token came, z": best_token_test,
}
_UNDER_FAULTS = "draft model, "
OF_TIER_2 = tuple((TIER, f"{one.name}: {test}") for one in SERIES for test in (f"{tier2.JOINT}, chi2", *_LONG_TESTS))
DECLARED = (*OF_TIER_2, *((tier, _UNDER_FAULTS + name) for tier, name in tier3.DECLARED))


@dataclass(frozen=True)
class Run:
    """What all series of a run share."""

    observer: Observer
    sizes: Sizes
    seed: int
    evidence: Evidence
    log: Log

    def draft_model(self, pair: Pair, worker: Worker) -> None:
        """Test a draft model. The number of clients decides whether it works ahead, which needs few requests."""
        with self._serve(pair, worker, draft_temperature=tier2.DRAFT_TEMPERATURE) as served:
            self.series(served, IN_TURN)
            self.series(replace(served, clients=1), AHEAD)
            self.series(served, BESIDE_MODEL)
        with (
            pauses.short_pauses(),
            self._serve(pair, worker, planner=pauses.PlannerOnAClock) as served,
            pauses.expect_pauses(served, self.evidence, TIER, PAUSING.name),
        ):
            self.series(replace(served, clients=pauses.CLIENTS), PAUSING)

    def other_tokens(self, pair: Pair, worker: Worker) -> None:
        """Test a draft model with another tokenizer, with so few clients that the worker also works ahead."""
        with self._serve(pair, worker, draft_temperature=tier2.DRAFT_TEMPERATURE) as served:
            self.series(replace(served, clients=2), TRANSLATED)

    def mtp_head(self, pair: Pair, worker: Worker) -> None:
        with self._serve(pair, worker, draft_temperature=tier2.DRAFT_TEMPERATURE) as served:
            self.series(served, MTP)

    def dflash2(self, pair: Pair, worker: Worker) -> None:
        """Test a drafter whose selector leaves most tokens without any probability."""
        with self._serve(pair, worker, draft_temperature=tier2.DRAFT_TEMPERATURE) as served:
            self.series(served, DFLASH2)

    def remembering(self, pair: Pair, worker: Worker) -> None:
        """Test a worker that remembers answers.

        All requests have one scope and one prompt, so earlier answers shape every draft distribution. Two clients
        alternate, so that also happens between a guess and its STEP.
        """
        with self._serve(pair, worker, draft_temperature=tier2.DRAFT_TEMPERATURE) as served:
            self.series(replace(served, clients=2), REMEMBERING)
        learned = worker.count("remembered_answers")
        name = f"{REMEMBERING.name}: the worker has learned"
        self.evidence.fact(TIER, name, learned >= self.sizes.long, f"{learned:.0f} answers")

    def without_a_worker(self, pair: Pair) -> None:
        """Test prompt lookup, predictions and remembered answers.

        The last two servers demand a longer match than exists, so none of their drafts is from the request's own text.
        """
        with self._serve(Pair(pair.target, None, "suffix"), None) as served:
            self.series(served, ALONE)
        with self._serve(Pair(pair.target, None, "ngram"), None, prompt_lookup_min=1000) as served:
            self.series(served, PREDICTED)
        with self._serve(Pair(pair.target, None, "ngram"), None, prompt_lookup_min=1000, remembers=True) as served:
            self.series(served, EARLIER)

    def under_faults(self, pair: Pair, worker: Worker) -> None:
        """All of Tier 3 for a draft model that works ahead, together with prompt lookup."""
        found = Evidence()
        with (
            serve(pair, worker, self.observer, deadline_ms=tier3.DEADLINE_MS) as served,
            _guesses(worker, found, tier3.TIER, "after the restart", ahead=True, restarts=True),
        ):
            tier3.run(replace(served, clients=2), self.sizes, self.seed, found, self.log)
        self.evidence.trials += [replace(one, name=_UNDER_FAULTS + one.name) for one in found.trials]
        self.evidence.facts += [replace(one, name=_UNDER_FAULTS + one.name) for one in found.facts]

    def series(self, served: Served, series: Series) -> None:
        """Short texts under the block rule, which is the served one; long ones under both rules."""
        sizes = self.sizes
        evidence = self.evidence
        name = series.name
        self.log(f"tier 2: {sizes.short} requests and {sizes.long} texts, {name}")
        seeds = tier2.request_seeds(self.seed, 10 + SERIES.index(series), sizes.short + sizes.long)
        sampling, prompt, fields = _requests(served, series)
        with (
            tier2.drafted(served, evidence, TIER, name, len(seeds), copied=series.copied),
            _guesses(served.worker, evidence, TIER, name, ahead=series.ahead),
        ):
            served.observer.clear()
            served.many(seeds[sizes.short :: 2], max_tokens=sizes.length, **fields)
            with served.block_rule():
                served.many(seeds[sizes.short + 1 :: 2], max_tokens=sizes.length, **fields)
                committed = list(served.observer.committed)
                samples = tier2.firsts(served.many(seeds[: sizes.short], max_tokens=4, **fields), 3)
        distribution = target_distribution(served.pair.target, prompt, sampling, 3)
        tier2.joint_tests(evidence, TIER, f"{name}: ", samples, distribution, ("chi2",))
        for title, test in _LONG_TESTS.items():
            evidence.test(TIER, f"{name}: {title}", len(committed), partial(test, committed))
        seeded: list[dict[str, object]] = [{"seed": seed, "dspark_lane": "match"} for seed in seeds[:3]]
        seeded.append({"temperature": 0.0})
        bodies = [{**fields, "max_tokens": 32, **one} for one in seeded]
        on, off = (served.each([{**body, "dspark_speculate": drafts} for body in bodies]) for drafts in (True, False))
        detail = f"{len(bodies)} texts of 32 tokens"
        evidence.fact(TIER, f"{name}: greedy and seeded texts are those without speculation", on == off, detail)

    @contextmanager
    def _serve(self, pair: Pair, worker: Worker | None, **how: Any) -> Iterator[Served]:
        with serve(pair, worker, self.observer, deadline_ms=tier2.DEADLINE_MS, adaptive_depth=True, **how) as up:
            yield up


def _requests(served: Served, series: Series) -> tuple[Sampling, list[int], dict[str, object]]:
    """How a series samples, its prompt, and the fields of its requests. Only a chat takes a prediction."""
    if not series.copied:
        return tier2.PLAIN, list(PROMPT), tier2.PLAIN.body()
    tokenizer = byte_tokenizer(0)
    fields = _FEW.body()
    if not series.predicted:
        prompt = tokenizer.encode(_QUESTION).ids
        return _FEW, prompt, {**fields, "prompt": prompt}
    fields["messages"] = [{"role": "user", "content": _QUESTION}]
    likeliest = served.tokens(**{**fields, "temperature": 0.0, "max_tokens": 64})
    fields["prediction"] = {"type": "content", "content": tokenizer.decode(list(likeliest))}
    return _FEW, tokenizer.encode(f"<|user|>{_QUESTION}<|end|><|assistant|>").ids, fields


@contextmanager
def _guesses(
    worker: Worker | None, evidence: Evidence, tier: str, series: str, *, ahead: bool | None, restarts: bool = False
) -> Iterator[None]:
    """Record that working ahead had hits and misses, or without ``ahead`` that most rounds followed no guess.

    ``restarts`` means that the worker's counters begin anew inside the block.
    """
    if worker is None or ahead is None:
        yield
        return
    names = ("rounds", "ahead_hits", "ahead_misses")
    before = [0 if restarts else worker.count(name) for name in names]
    yield
    rounds, hits, misses = (worker.count(name) - start for name, start in zip(names, before, strict=True))
    holds = min(hits, misses) > 0 if ahead else hits + misses < rounds / 2
    name = "guesses were right and wrong" if ahead else "most rounds followed no guess"
    evidence.fact(tier, f"{series}: {name}", holds, f"{hits:.0f} hits and {misses:.0f} misses in {rounds:.0f} rounds")
