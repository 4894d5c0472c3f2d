"""Shortens a round's proposals to the drafts that are worth verifying, when depths are adaptive.

With each draft, the worker sends a *confidence*: its estimate, made before the draw, that the draft is accepted if all
before it are. A stopping rule runs over the confidences. The drafts after the stop are dropped unread, and the next
round draws with new random numbers.

Invariants, which keep rejection sampling (`Lane.RATIO`) exact (see `dspark.sampling.stopping_rules`):

- No drafted token and no draft distribution influences the stop.
- Requests with the same seed may share random numbers, so the confidences of one could reveal the drafts of another.
  The stop applies to only one of these requests. The proposals of the others are verified whole.
- Step times and batch size are those of the moment when the drafts were requested. Later values could depend on a draw.

The match and greedy acceptance modes are exact under any rule, so `drop_useless_drafts` may read their tokens.

`cut_at_forbidden_draft` runs after the stop, and does read tokens. But it drops a draft only if that would change no
outcome, or if there is no time to compute its grammar mask. The lack of time is known before the draft is read.

Source: DSpark paper 2607.05147, algorithm 1 and appendix A.
"""

from collections.abc import Mapping, Sequence

from dspark.sampling.grammar import GrammarError
from dspark.sampling.stopping_rules import EarlyStop, StepCurve, StepLoad, admit, best_budget, survivals
from dspark_proto import Lane
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.batch import ForwardBatch, count_decode_rows
from dspark_spark.engine.grammar_drafts import mark_step_saving_drafts
from dspark_spark.engine.sequence import Sequence as Request


def cut_proposals(
    curve: StepCurve, batch: ForwardBatch, proposals: dict[int, Proposal], asked: Mapping[int, int]
) -> dict[int, Proposal]:
    """Return the proposals by slot, each cut to what is worth verifying.

    Args:
        curve: the step times as they were known when the drafts were requested.
        batch: the step's requests at that moment, without the workers' proposals.
        asked: the requested depths by slot. A request that shares an earlier one's seed counts with this depth, since
            the real length of its chain would reveal something about the shared draws.
    """
    confidences: dict[int, Sequence[float]] = {}
    seeds: set[int] = set()
    batch_tokens = 0
    for sequence, lookup_draft in batch.decoding:
        batch_tokens += count_decode_rows(lookup_draft)
        proposal = proposals.get(sequence.slot)
        if proposal is None:
            continue
        if sequence.seed in seeds:
            batch_tokens += asked[sequence.slot]
        else:
            seeds.add(sequence.seed)
            confidences[sequence.slot] = proposal.confidences
    is_lone_request = len(batch.decoding) == 1
    if is_lone_request and confidences and sequence.lane is not Lane.RATIO:
        # These modes may take the best of all depths, and need not stop at the first draft that costs more than it
        # gains. That matters in llama.cpp's CPU kernels, where three tokens cost as much as four.
        depth = best_budget([survivals(confidences[sequence.slot])], StepLoad(1, batch_tokens), curve)
        return {sequence.slot: proposals[sequence.slot].cut(depth)}
    shortened_proposals = dict(proposals)
    for slot, depth in choose_depths_to_verify(curve, confidences, StepLoad(len(batch.decoding), batch_tokens)).items():
        shortened_proposals[slot] = proposals[slot].cut(depth)
    return shortened_proposals


def drop_useless_drafts(batch: ForwardBatch, proposals: dict[int, Proposal]) -> dict[int, Proposal]:
    """Return the proposals by slot, without trailing drafts that save no step because the next token is forced.

    This reads the drafts, so it does not change proposals for rejection sampling.
    """
    useful_proposals = dict(proposals)
    for sequence, _ in batch.decoding:
        if sequence.edits is None or sequence.lane is Lane.RATIO or sequence.slot not in proposals:
            continue
        if (state := sequence.grammar_forcing_state()) is not None:
            saves_step = mark_step_saving_drafts(state, proposals[sequence.slot].tokens)
            while saves_step and not saves_step[-1]:
                saves_step.pop()
            useful_proposals[sequence.slot] = proposals[sequence.slot].cut(len(saves_step))
    return useful_proposals


def cut_at_forbidden_draft(sequence: Request, proposal: Proposal | None) -> Proposal | None:
    """Cut the proposal after its first draft that the grammar forbids, since no rule could accept the later ones.

    That draft stays and is rejected, so that the correction comes from its residual distribution. If the request's
    grammar masks are expensive, the proposal ends at the last mask that is already computed.
    """
    if proposal is None or proposal.is_pending:
        return proposal
    state = sequence.edit_state()
    if state is None or state.grammar is None:
        return proposal
    grammar = state.grammar
    for depth, token in enumerate(proposal.tokens):
        if grammar.costly:
            return proposal.cut(depth)
        try:
            grammar = grammar.after(token)
            grammar.allowed()
        except GrammarError:
            return proposal.cut(depth + 1)
    return proposal


def choose_depths_to_verify(
    curve: StepCurve, confidences: Mapping[int, Sequence[float]], load_without_drafts: StepLoad
) -> dict[int, int]:
    """Return how many drafts to verify, by slot. This is algorithm 1 of the DSpark paper.

    Whether draft k of a request is verified is decided from c_1 .. c_k, which are functions of the drafts before it,
    from other requests' confidences, and from what was fixed before the draws. Of requests that draw with the same
    random numbers only one may be among `confidences`: another's confidences would reveal its drafts.

    Args:
        confidences: c_1, c_2, .. in [0, 1] of each proposal.
        load_without_drafts: the step's requests and tokens, without the drafts that this decides on.
    """
    if len(confidences) == 1:
        ((slot, chain),) = confidences.items()
        return {slot: EarlyStop(curve).depth(chain, load_without_drafts)}
    depths = admit(EarlyStop(curve), list(confidences.values()), load_without_drafts)
    return dict(zip(confidences, depths, strict=True))
