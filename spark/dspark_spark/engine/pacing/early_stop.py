"""Which drafts of this round's proposals are verified, when depths are adaptive: those worth their rows.

The worker sends with each draft a confidence that it fixed before the draw. `worth_verifying` runs a stopping rule over
them; the drafts behind the stop are dropped without being looked at, and the worker is told that they were not
accepted. They are drawn anew, with other numbers, in the next round.

Invariants: no token and no row decides; of requests with the same seed, whose drafts may share random numbers, one
takes part and the others are verified whole, because the confidences of one could tell what another drafted. Both
together keep the ratio lane exact (see `dspark.sampling.stopping_rules`); the match and greedy lanes are exact under
any rule. Step times and load are those of the moment when the drafts were asked for: whatever was learned between
asking and verifying could have been learned from a draw.

`within_grammar` comes after that. It does read tokens, but drops only drafts that would change no outcome,
or whose masks there is no time for, which it knows before it looks at them.

It never draws and keeps no state.

Source: DSpark paper 2607.05147, algorithm 1 and appendix A.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dspark.sampling.grammar import GrammarError
from dspark.sampling.stopping_rules import EarlyStop, Load, StepCurve, admit, best_budget, survivals
from dspark_proto import Lane
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.batch import Batch, width
from dspark_spark.engine.sequence import Sequence as Request


def cut_proposals(
    curve: StepCurve, batch: Batch, proposals: dict[int, Proposal], asked: Mapping[int, int]
) -> dict[int, Proposal]:
    """Proposals by slot, each cut to what is worth verifying; none of them grows.

    curve, batch: step times, and the step's requests without proposals, as they were when the drafts were asked for.
    asked: depths by slot. A twin counts with that many rows, since the length of its chain tells of the shared draws.
    """
    chosen: dict[int, Sequence[float]] = {}
    seeds: set[int] = set()
    rows = 0
    for sequence, copy in batch.decoding:
        rows += width(copy)
        if (proposal := proposals.get(sequence.slot)) is None:
            continue
        if sequence.seed in seeds:
            rows += asked[sequence.slot]
        else:
            seeds.add(sequence.seed)
            chosen[sequence.slot] = proposal.confidences
    if len(batch.decoding) == 1 and chosen and sequence.lane is not Lane.RATIO:
        # These lanes may look past a dear row. In llama.cpp's tiles on a CPU, three rows cost as much as four.
        depth = best_budget([survivals(chosen[sequence.slot])], Load(1, rows), curve)
        return {sequence.slot: proposals[sequence.slot].cut(depth)}
    cut = dict(proposals)
    for slot, depth in worth_verifying(curve, chosen, Load(len(batch.decoding), rows)).items():
        cut[slot] = proposals[slot].cut(depth)
    return cut


def within_grammar(sequence: Request, proposal: Proposal | None) -> Proposal | None:
    """The proposal up to its first draft that the grammar forbids: those behind it cannot be accepted by any rule.

    That draft stays and is rejected, so that the correction comes from its row's residual. Once the request's masks
    are costly, the proposal ends where they have been computed.
    """
    if proposal is None or (state := sequence.edit_state()) is None or (grammar := state.grammar) is None:
        return proposal
    for depth, token in enumerate(proposal.tokens):
        if grammar.costly:
            return proposal.cut(depth)
        try:
            grammar = grammar.after(token)
            grammar.allowed()
        except GrammarError:
            return proposal.cut(depth + 1)
    return proposal


def worth_verifying(curve: StepCurve, confidences: Mapping[int, Sequence[float]], load: Load) -> dict[int, int]:
    """How many drafts to verify, by slot: DSpark algorithm 1.

    Whether draft k of a request is verified is decided from c_1 .. c_k, which are functions of the drafts before it,
    from other requests' confidences, and from what was fixed before the draws. Of requests that draw with the same
    random numbers only one may be among `confidences`: another's confidences would tell of its drafts.

    Args:
        confidences: c_1, c_2, .. in [0, 1] of each proposal.
        load: the step without the drafts that this decides on.
    """
    if len(confidences) == 1:
        ((slot, chain),) = confidences.items()
        return {slot: EarlyStop(curve).depth(chain, load)}
    depths = admit(EarlyStop(curve), list(confidences.values()), load)
    return dict(zip(confidences, depths, strict=True))
