"""Exact distributions of the sources of drafts that read no taps, and wrong ways to build them.

Purpose: three settings. A draft model whose chain ends by its survival; its second round, prepared ahead while the
first is verified; and prompt lookup, whose source and depth follow the committed text. In the first two a reply may be
late, and that is the likelier the more the model has computed for it.

Invariants: the chain sampler, the drafter with its tree, the guesses, prompt lookup and its choice of depth are the
served ones. The draft model is a table whose rows have one token, or two of equal weight, so the top bit of a random
number decides a draw and all draws can be enumerated. A setting that never met its cases raises ValueError.

It never serves.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from copy import replace
from dataclasses import dataclass
from fractions import Fraction
from functools import cache, partial
from math import inf
from typing import cast

import numpy as np

from dspark.drafters.kind import DraftChain, DraftPolicy, tree_drafter_of
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.drafter import ModelDrafter
from dspark.models.segments import ForwardResult, Segment
from dspark.sampling.philox import Domain, Keys
from dspark.sampling.row import MASS, ProposalRow
from dspark.startup.speculative import PromptLookupSettings
from dspark_proto import CONFIDENCE_MAX, Lane
from dspark_spark.engine.prompt_lookup import choice
from dspark_spark.engine.prompt_lookup.proposer import LookupProposer, PredictionCursor
from dspark_workers.ahead.guesses import Guesses, Tokens
from dspark_workers.ahead.sampled_guesses import SampledGuesses, can_draw_ahead
from dspark_workers.ahead.verifier_stats import CutRates
from dspark_workers.chain import ChainSampler, DraftedToken, ProposalBuilder, WorkerProposal
from dspark_workers.idle_work import begin_guesses
from tests.lab import oracle
from tests.lab.oracle import Prefix, SequenceDistribution
from tests.lab.proof.admission_rules import CURVE, Depth
from tests.lab.proof.toys import Case, Step, Toy, proposals, verdict_distribution

Script = dict[tuple[int, int], int]
"""Random numbers by round and position."""
Reply = Callable[[ChainSampler, ProposalBuilder], WorkerProposal]
"""What a worker sends for a round."""
BeginGuesses = Callable[[ChainSampler, ProposalBuilder, CutRates], Guesses]
"""How a worker works ahead of the round that it has sent."""
TakesLookup = Callable[[int, Prefix, Prefix], bool]
"""A rule that says whether a lookup draft is verified, from its planned depth, its tokens and the worker's drafts.

A correct rule reads only the depth.
"""
_Rows = tuple[tuple[tuple[int, Fraction], ...], ...]

_WIDTH = 16
_FIRST_ROUND = 100
_PLANNED_PASSES = 4
_SHORT, _LONG = 0.5, 0.4
"""Values of `stop_below`. A chain is fixed at two drafts after a row of two tokens, and leaves a filler; or at three,
where a second such row would have ended it."""
_SUPPORTS = ((0, 2), (1,), (1,), (0, 1), (1, 2), (0, 1), (0,))


def _support(text: Sequence[int]) -> tuple[int, ...]:
    return _SUPPORTS[sum((token + 2) * (place + 1) ** 2 for place, token in enumerate(text[1:])) % len(_SUPPORTS)]


class _TableModel:
    """A `Model` whose next row depends on all that its cache holds, so a line with a wrong token shows.

    With ``experts``, the time of a pass depends on its tokens, as in an MoE model. ``time`` sums all passes so far.
    """

    def __init__(self, experts: bool) -> None:
        self._experts = experts
        self.time = 0

    def new_cache(self, slots: int, length: int) -> list[list[int]]:
        return [[] for _ in range(slots)]

    def copy_kv(self, cache: list[list[int]], source: int, slot: int, count: int) -> None:
        cache[slot] = cache[source][:count]

    def forward(
        self, cache: list[list[int]], segments: Sequence[Segment], *, logit_rows: Sequence[int] | None = None
    ) -> ForwardResult:
        texts = []
        for segment in segments:
            cached = cache[segment.slot]
            cached[segment.start :] = segment.tokens
            for position in range(segment.start, len(cached)):
                if tree := segment.tree:
                    texts.append([*cached[: tree.start], *(cached[place] for place in tree.path_to(position))])
                else:
                    texts.append(cached[: position + 1])
            self.time += sum(1 + token if self._experts else 1 for token in segment.tokens)
        wanted = texts if logit_rows is None else [texts[row] for row in logit_rows]
        logits = np.full((len(wanted), _WIDTH), -1e4, np.float32)
        for row, text in zip(logits, wanted, strict=True):
            row[list(_support(text))] = 0
        return ForwardResult(logits, np.empty((0, 0), np.uint16))


@dataclass(frozen=True)
class _ScriptedKeys:
    """A number that is not in the script is 0, and is noted there."""

    script: Script
    round: int

    def draw24(self, domain: Domain, position: int) -> int:
        return self.script.setdefault((self.round, position), 0)


def _explored[Found](run: Callable[[Script], Found], given: Script) -> Iterator[tuple[Script, Found, Fraction]]:
    """Every way in which the numbers that ``run`` asks for, beyond the given ones, can fall; and its probability."""
    scripts = [dict(given)]
    while scripts:
        script = scripts.pop()
        known = len(script)
        found = run(script)
        asked = list(script.items())
        scripts += [dict([*asked[:new], (asked[new][0], MASS // 2)]) for new in range(known, len(asked))]
        yield script, found, Fraction(1, 2 ** (len(script) - len(given)))


class _Worker:
    """One request at a worker. Its prompt is the token 0."""

    def __init__(
        self, script: Script, depth: int, stop_below: float = _LONG, *, experts: bool = False, trees: bool = True
    ) -> None:
        self._model = _TableModel(experts)
        contexts = ModelContexts(self._model, 1, 32, tree_capacity=96 if trees else 0)
        self.drafter = ModelDrafter(contexts, _WIDTH, _WIDTH, stop_below, has_constant_pass_time=not experts)
        self.sampler = ChainSampler(self.drafter, _WIDTH)
        self.drafter.open(0, None)
        self._script = script
        self._depth = depth

    def step(self, prefix: Prefix, round_: int) -> ProposalBuilder:
        """Commit `prefix`, and return the round after it."""
        self.drafter.add_tokens(0, 0, (0, *prefix)[:-1])
        return self.begin_round(prefix, round_)

    def begin_round(self, prefix: Prefix, round_: int) -> ProposalBuilder:
        *context, anchor = 0, *prefix
        chain = DraftChain(0, self._depth, DraftPolicy(1.0, _WIDTH, Lane.RATIO), [anchor], works_ahead=True)
        return ProposalBuilder(chain, len(context), cast(Keys, _ScriptedKeys(self._script, round_)))

    def timed(self, reply: Reply, draft: ProposalBuilder) -> tuple[WorkerProposal, Fraction]:
        """The reply, and its probability to be in time on a machine that stalls at random."""
        before = self._model.time
        return reply(self.sampler, draft), Fraction(2, 2 + self._model.time - before)


def served_reply(sampler: ChainSampler, draft: ProposalBuilder) -> WorkerProposal:
    """The code that serves."""
    sampler.sample([draft])
    if draft.error is not None:
        raise draft.error
    return draft.proposal


def _drafts(reply: WorkerProposal) -> int:
    """Rows from the first confidence of 0 on are fillers."""
    return [*reply.confidences, 0].index(0)


def _verified(
    toy: Toy, prefix: Prefix, tokens: Sequence[int], rows: Sequence[ProposalRow], step: Step
) -> SequenceDistribution:
    """Distribution of what a round appends. The rows are at the serving constants."""
    shares = (zip(row.ids.tolist(), (Fraction(n, MASS) for n in row.counts.tolist()), strict=True) for row in rows)
    return _appended(toy, prefix, tuple(tokens), tuple(map(tuple, shares)), step)


@cache
def _appended(toy: Toy, prefix: Prefix, tokens: Prefix, shares: _Rows, step: Step) -> SequenceDistribution:
    if any(share.denominator > 2 for row in shares for _, share in row):
        raise ValueError("a draw depends on more than the top bit of its number")
    rows = tuple(
        ProposalRow(np.array([token for token, _ in row], np.int32), np.array([int(q * toy.grid.mass) for _, q in row]))
        for row in shares
    )
    return _case_distribution(Case(toy, prefix, rows, tokens), step)


def _case_distribution(case: Case, step: Step) -> SequenceDistribution:
    distribution: SequenceDistribution = defaultdict(Fraction)
    for verdict, probability in verdict_distribution(partial(step, case), case.grid.coin).items():
        distribution[*case.tokens[: verdict.accepted], verdict.token] += probability
    return distribution


def _add(distribution: SequenceDistribution, share: Fraction, more: SequenceDistribution, before: Prefix = ()) -> None:
    for tokens, probability in more.items():
        distribution[before + tokens] += share * probability


def _unless_late(toy: Toy, prefix: Prefix, in_time: Fraction, verified: SequenceDistribution) -> SequenceDistribution:
    """A late reply is dropped whole, and the target samples alone."""
    distribution: SequenceDistribution = defaultdict(Fraction)
    _add(distribution, in_time, verified)
    if in_time < 1:
        _add(distribution, 1 - in_time, oracle.round_distribution(toy.p, toy.q, prefix, 0))
    return distribution


def _require_coverage[Found](seen: set[Found], min_count: int, what: str) -> None:
    if len(seen) < min_count:
        raise ValueError(f"the toy shows too little: {what} {sorted(map(str, seen))}")


# --- a chain that stops ----------------------------------------------------------------------------------------------


def chain_distribution(
    toy: Toy, reply: Reply, step: Step, depth_of: Depth = len, *, late: bool = False, experts: bool = False
) -> SequenceDistribution:
    """Joint distribution of 3 tokens.

    Rounds ask for 3 drafts, drop the fillers, and verify as many as ``depth_of`` says.
    """
    lengths: set[int] = set()

    def sent(prefix: Prefix, script: Script) -> tuple[WorkerProposal, Fraction]:
        worker = _Worker(script, 3, _LONG if late else _SHORT, experts=experts)
        draft = worker.step(prefix, _FIRST_ROUND)
        proposal, in_time = worker.timed(reply, draft)
        lengths.add(draft.drawn)
        return proposal, in_time if late else Fraction(1)

    @cache
    def one_round(prefix: Prefix) -> SequenceDistribution:
        distribution: SequenceDistribution = defaultdict(Fraction)
        for _, (proposal, in_time), share in _explored(partial(sent, prefix), {}):
            depth = depth_of([Fraction(units, CONFIDENCE_MAX) for units in proposal.confidences[: _drafts(proposal)]])
            verified = _verified(toy, prefix, proposal.tokens[:depth], proposal.rows[:depth], step)
            _add(distribution, share, _unless_late(toy, prefix, in_time, verified))
        return distribution

    distribution = oracle.joint_distribution(one_round, 3)
    _require_coverage(lengths, 1 if late else 2, "the chains have the lengths")
    return distribution


def stops_at_its_own_draw(sampler: ChainSampler, draft: ProposalBuilder) -> WorkerProposal:
    """A draft that is not the first of its row is thought unlikely, and becomes a filler."""
    reply = served_reply(sampler, draft)
    drawn = zip(reply.tokens, reply.rows, reply.confidences, strict=True)
    return replace(reply, confidences=[units if token == int(row.ids[0]) else 0 for token, row, units in drawn])


def late_if_the_chain_is_long(sampler: ChainSampler, draft: ProposalBuilder) -> WorkerProposal:
    """The chain ends by the confidences after its draws, as in the other modes. Without deadlines that is exact."""
    sampler.drafter.begin([draft.chain])
    draft.chain.work_is_fixed = True
    draft.max_drafts = inf
    while draft.needs_tokens:
        sampler.extend([draft])
        if draft.survival < sampler.drafter.stop_below:
            draft.pad()
    return draft.proposal


def late_if_the_experts_are_slow(sampler: ChainSampler, draft: ProposalBuilder) -> WorkerProposal:
    """The number of passes is fixed before the first draw, but not their time."""
    sampler.drafter.has_constant_pass_time = True
    return served_reply(sampler, draft)


def fillers_as_drafts(sampler: ChainSampler, draft: ProposalBuilder) -> WorkerProposal:
    """Fillers are verified, each with its row of one entry: that wastes rows, and is exact."""
    reply = served_reply(sampler, draft)
    return replace(reply, confidences=[units or CONFIDENCE_MAX for units in reply.confidences])


def fillers_with_another_row(sampler: ChainSampler, draft: ProposalBuilder) -> WorkerProposal:
    """Fillers are verified as if they had been drawn from two tokens."""
    reply = fillers_as_drafts(sampler, draft)
    rows = list(reply.rows)
    for place in range(draft.drawn, len(reply.tokens)):
        ids = sorted((reply.tokens[place], (reply.tokens[place] + 1) % 3))
        rows[place] = ProposalRow(np.array(ids, np.int32), np.array([MASS // 2] * 2))
    return replace(reply, rows=rows)


# --- a reply prepared ahead ------------------------------------------------------------------------------------------


def ahead_distribution(
    toy: Toy, begin: BeginGuesses, step: Step, slices: int, *, experts: bool, trees: bool
) -> SequenceDistribution:
    """Return the joint distribution of 3 tokens of two rounds of depth 2, with ``slices`` passes between them.

    The guesses count on `_PLANNED_PASSES`, so with fewer slices the second STEP comes early. A hit changes both the
    depth of the second reply and its time.
    """
    hits: set[bool] = set()
    unforeseen_token = 2

    def first(script: Script) -> tuple[_Worker, ProposalBuilder]:
        worker = _Worker(script, 2, experts=experts, trees=trees)
        draft = worker.step((), _FIRST_ROUND)
        served_reply(worker.sampler, draft)
        return worker, draft

    def second(committed: Prefix, script: Script) -> tuple[WorkerProposal, Fraction]:
        worker, sent = first(script)
        # With only three tokens, a drafter could foresee every outcome, and no round would be a miss.
        for drafted in sent.history:
            drafted.alternatives.pop(unforeseen_token, None)
        guesses = begin(worker.sampler, sent, CutRates())
        _work_ahead(guesses, slices)

        def answer_step(sampler: ChainSampler, draft: ProposalBuilder) -> WorkerProposal:
            outcome = (0, *committed)
            guesses.hand_over(outcome, draft)
            hits.add(bool(draft.prepared or draft.prepared_outputs))
            worker.drafter.add_tokens(0, 0, outcome[:-1])
            return served_reply(sampler, draft)

        return worker.timed(answer_step, worker.begin_round(committed, _FIRST_ROUND + 1))

    def verify_reply(prefix: Prefix, reply: WorkerProposal) -> SequenceDistribution:
        return _verified(toy, prefix, reply.tokens[: _drafts(reply)], reply.rows[: _drafts(reply)], step)

    both: SequenceDistribution = defaultdict(Fraction)
    for script, (_, draft), share in _explored(first, {}):
        for committed, probability in _unless_late(toy, (), Fraction(1, 2), verify_reply((), draft.proposal)).items():
            if len(committed) == 3:
                both[committed] += share * probability
                continue
            for _, (reply, in_time), again in _explored(partial(second, committed), script):
                distribution = _unless_late(toy, committed, in_time, verify_reply(committed, reply))
                _add(both, share * probability * again, distribution, committed)
    _require_coverage(hits, 2, "guesses were right:")
    return oracle.joint_distribution(
        lambda prefix: oracle.round_distribution(toy.p, toy.q, prefix, 0) if prefix else both, 3
    )


def _work_ahead(guesses: Guesses, slices: int) -> None:
    for _ in range(slices):
        if guesses.estimate_saved_passes():
            guesses.advance(_PLANNED_PASSES)


def drawing_with(mutant: type[SampledGuesses]) -> BeginGuesses:
    """Return the served way of working ahead, with ``mutant`` in the place of `SampledGuesses`."""

    def begin(sampler: ChainSampler, sent: ProposalBuilder, cut_rates: CutRates) -> Guesses:
        chosen = mutant if can_draw_ahead(sampler.drafter, sent) else begin_guesses
        return chosen(sampler, sent, cut_rates)

    return begin


def draws_with_any_passes(sampler: ChainSampler, sent: ProposalBuilder, cut_rates: CutRates) -> Guesses:
    """Draw ahead whenever the drafter computes trees, even if the time of its passes depends on their tokens."""
    chosen = SampledGuesses if tree_drafter_of(sampler.drafter) else begin_guesses
    return chosen(sampler, sent, cut_rates)


def _is_likeliest(drafted: DraftedToken) -> bool:
    return drafted.row is None or drafted.token == drafted.row.ids[0]


class BranchByItsDraw(SampledGuesses):
    """Sends the drawn chain only if it begins with the likeliest token, and otherwise that token alone."""

    def hand_over(self, outcome: Tokens, draft: ProposalBuilder) -> None:
        super().hand_over(outcome, draft)
        if draft.prepared and (first := draft.prepared[0]).row and not _is_likeliest(first):
            draft.prepared = [first._replace(token=int(first.row.ids[0]), row=None)]
            draft.max_drafts = 1


class DeeperAfterALikelyDraw(SampledGuesses):
    """Gives a hit its last prepared draft only if that is the likeliest token."""

    def hand_over(self, outcome: Tokens, draft: ProposalBuilder) -> None:
        super().hand_over(outcome, draft)
        if len(draft.prepared) > 1 and not _is_likeliest(draft.prepared[-1]):
            draft.prepared = draft.prepared[:-1]
            draft.max_drafts = len(draft.prepared)


# --- prompt lookup ---------------------------------------------------------------------------------------------------

_PROMPT = (0, 1, 2, 0, 0, 1, 1, 0, 1, 2)
_PREDICTED = (1, 2, 2, 0, 1)


def prompt_lookup_distribution(
    toy: Toy, takes_lookup: TakesLookup, step: Step, *, predicted: bool, beside: bool
) -> SequenceDistribution:
    """Return the joint distribution of 4 tokens under prompt lookup.

    With ``beside``, a worker drafts the rounds in which its one draft promises more than the lookup draft.
    """
    depths: set[int] = set()
    worker = {0: (1, 0.4)} if beside else {}
    worker_depth = 1 if beside else 0
    baseline = choice.NoLookupBaseline(
        CURVE, 1 + worker_depth, 1 + 0.4 * worker_depth, float(CURVE.seconds(1 + worker_depth)), worker, 0.0
    )

    @cache
    def one_round(prefix: Prefix) -> SequenceDistribution:
        text = [*_PROMPT, *prefix]
        prediction = PredictionCursor(_PREDICTED, text, len(_PROMPT)) if predicted else None
        offer = LookupProposer(PromptLookupSettings(), text, len(_PROMPT), prediction).offer(3)
        depth = choice.choose_depths_by_gain({0: offer}, baseline).get(0, 0) if offer else 0
        depths.add(depth)
        lookup = choice.make_proposal(offer, depth or 1) if offer else None
        distribution: SequenceDistribution = defaultdict(Fraction)
        for case, share in proposals(toy, prefix, worker_depth):
            if lookup is not None and takes_lookup(depth, tuple(lookup.tokens), case.tokens):
                _add(distribution, share, _verified(toy, prefix, lookup.tokens, lookup.rows, step))
            else:
                _add(distribution, share, _case_distribution(case, step))
        return distribution

    distribution = oracle.joint_distribution(one_round, 4)
    _require_coverage(depths, 3, "copies have the depths")
    return distribution


def lookup_as_planned(depth: int, lookup: Prefix, drafts: Prefix) -> bool:
    """Decide by the planned depth alone, as the engine does, which then does not even ask the worker."""
    return depth > 0


def lookup_where_the_worker_differs(depth: int, lookup: Prefix, drafts: Prefix) -> bool:
    """Both sources draft, and the worker keeps the round if it agrees with the lookup draft."""
    return drafts[:1] != lookup[:1]
