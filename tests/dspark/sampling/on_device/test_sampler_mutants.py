"""Runs the proof's mutants of the acceptance rules against the kernels.

For each mutant, a search on the CPU finds a round of the proof's toys in which it departs from the right rule. The
kernels must side with the right rule there, so they have none of these mistakes.
"""

from copy import replace

import numpy as np
import pytest

from dspark.sampling.logit_edits import LogitEdits
from dspark.sampling.philox import Domain
from dspark.sampling.processors import SamplingPolicy
from dspark.sampling.tickets import STANDARD
from dspark_proto import Lane
from tests.dspark.sampling.on_device.rounds import Request, run_round
from tests.lab import oracle
from tests.lab.proof import edited_toys
from tests.lab.proof.mutants import MUTANTS
from tests.lab.proof.subject import PRODUCTION
from tests.lab.proof.toys import Case, Toy

pytestmark = [pytest.mark.gpu, pytest.mark.usefixtures("kernel_gpu")]

OUT_OF_REACH = {
    "accept-on-equality",  # it needs a coin of 0, which `test_wide_arithmetic_is_exact_also_at_its_boundaries` gives
    "dry-not-advanced-over-drafts",  # the host verifies such requests
    "drafts-verified-without-xtc",
}
PLAIN_TOYS = (
    Toy("plain", STANDARD, vocab=5, support=3),
    Toy("truncated", STANDARD, vocab=5, support=4, policy=SamplingPolicy(top_k=3)),
)
EDITED_TOYS = tuple(
    replace(toy, grid=STANDARD, name=f"{toy.name}, on the standard grid")
    for toy in (edited_toys.COUNTS, edited_toys.REPETITION, edited_toys.GRAMMAR)
)
PARTS = {
    "ratio": (Lane.RATIO, PLAIN_TOYS),
    "block": (Lane.RATIO, PLAIN_TOYS),
    "edited": (Lane.RATIO, EDITED_TOYS),
    "match": (Lane.MATCH, PLAIN_TOYS),
    "greedy": (Lane.GREEDY, (Toy("cold", STANDARD, vocab=4, support=3, policy=SamplingPolicy(0.0)),)),
}
"""The lane and the toys for each part of the proof's subject that the kernels implement."""


def make_request(toy, lane, seed):
    """Return a round of the toy, and its case with the drafts that the CPU would draw."""

    def draft_logits(drafts):
        logits = np.full(toy.vocab, -np.inf, np.float32)
        support = toy.draft(drafts).ids
        logits[support] = toy.draft_logits(drafts)[support]
        return logits

    depth = 2 + seed % 2
    edits = getattr(toy, "edits", LogitEdits())
    request = Request(toy.target_logits, toy.policy, lane, edits=edits, prompt=getattr(toy, "prompt", ()), seed=seed)
    rows = []
    drafts = ()
    for index in range(depth):
        rows.append(toy.draft(drafts))
        counts = dict(zip(rows[-1].ids.tolist(), rows[-1].counts.tolist(), strict=True))
        drafts += (oracle.draw(counts, request.keys().draw24(Domain.PROPOSAL, request.anchor_position + 1 + index)),)
    if lane is Lane.RATIO:
        request = replace(request, draft_logits=draft_logits, drawn_depth=depth)
    else:
        request = replace(request, one_hot_drafts=drafts)
    return request, Case(toy, (), tuple(rows), drafts)


def judge(subject, part, request, case):
    step = getattr(subject, part)
    step(case, request.keys())  # a mutant with a memory needs an earlier round
    verdict = step(case, request.keys())
    return verdict.accepted, verdict.token


def is_caught(mutant, request, case, right_verdict):
    try:
        return judge(mutant.make(), mutant.part, request, case) != right_verdict
    except ValueError:  # a mutant that fails on this round shows nothing about the kernels
        return False


@pytest.mark.parametrize("part", PARTS)
def test_every_mutant_disagrees_with_the_kernels(part):
    lane, toys = PARTS[part]
    mutants = [mutant for name, mutant in MUTANTS.items() if mutant.part == part and name not in OUT_OF_REACH]
    candidates = [make_request(toy, lane, seed) for seed in range(80) for toy in toys]
    catches = [
        {mutant.name for mutant in mutants if is_caught(mutant, *candidate, judge(PRODUCTION, part, *candidate))}
        for candidate in candidates
    ]
    chosen = []
    uncaught = {mutant.name for mutant in mutants}
    while uncaught:
        best = max(range(len(candidates)), key=lambda index: len(catches[index] & uncaught))
        assert catches[best] & uncaught, f"no round tells these mutants from the right rule: {uncaught}"
        uncaught -= catches[best]
        chosen.append(candidates[best])

    outcomes = run_round([request for request, _ in chosen], "block" if part == "block" else "standard")
    for outcome, (request, case) in zip(outcomes, chosen, strict=True):
        assert tuple(outcome.drafts) == case.tokens
        assert outcome.verdict == judge(PRODUCTION, part, request, case)
    for mutant in mutants:
        assert any(is_caught(mutant, *pair, outcome.verdict) for pair, outcome in zip(chosen, outcomes, strict=True))
