"""`dspark bench step --mtp`: compare a round of MTP drafts with a plain decode step.

A round is the worker's drafting, and the target's pass over anchor and drafts with their taps, which also rolls back
what the previous round rejected. Only the wire is left out. The tokens are real text. Rounds cycle through accepting
none to all of their drafts, whatever those are, so the times hold for random weights too.

A round has three drafts, unless `--mtp-drafts` sets another number. `ratio_round_to_row` is the ratio of the mean
times. Drafts pay if a round gives more tokens than that.
"""

import time
from collections.abc import Sequence
from itertools import pairwise
from statistics import mean

from dspark.app.doctor.drafted_rounds import GREEDY
from dspark.bench.report import three_quartiles
from dspark.drafters.kind import DraftChain, LoadSettings
from dspark.drafters.mtp import kind as mtp
from dspark.errors import UserError
from dspark.models.segments import FINAL_NORM, Segment, Target
from dspark.sampling.philox import Keys
from dspark.targets.outline import TargetOutline
from dspark_workers.chain import ProposalBuilder
from dspark_workers.samplers import sampler_for
from dspark_workers.slots import DraftSlots

_PLAIN, _DRAFTED = range(2)
_CHUNK = 256


def positions(context: int, repetitions: int, depth: int) -> int:
    """Return the context length that a slot needs, including the warm-up repetition."""
    return context + (repetitions + 2) * (depth + 1)


def run(
    model: Target,
    name: str,
    outline: TargetOutline,
    loading: LoadSettings,
    context: int,
    repetitions: int,
    text: Sequence[int],
    depth: int,
) -> dict[str, object]:
    """Return times in ms. They are means, since a recurrent state catches up only in some passes. Raises UserError."""
    if (max_positions := positions(context, repetitions, depth)) > model.description.max_context:
        raise UserError(
            f"--context {context} and --turns {repetitions} take {max_positions} positions, which the target lacks"
        )
    tokens = [text[at % len(text)] for at in range(max_positions)]
    drafter = mtp.load(mtp.builtin_head_spec(name, outline).location, outline, loading)
    sampler = sampler_for(drafter, model.description.vocab_size, 1)
    slots = DraftSlots(drafter, 1, max_positions)
    cache = model.new_cache(2, max_positions)
    slots.open(0)
    for start in range(0, context, _CHUNK):
        chunk = tokens[start : min(start + _CHUNK, context)]
        model.forward(cache, [Segment(_PLAIN, start, chunk)], logit_rows=())
        taps = model.forward(cache, [Segment(_DRAFTED, start, chunk)], tap_layers=[FINAL_NORM], logit_rows=()).taps
        slots.extend(0, start, taps)
        slots.add_tokens(0, start, chunk)
    while drafter.catch_up():
        pass
    timed = []
    end = context
    for repetition in range(repetitions + 1):
        kept = repetition % (depth + 1) + 1
        clock = [time.perf_counter()]
        model.forward(cache, [Segment(_PLAIN, context + repetition, [tokens[context + repetition]])])
        clock.append(time.perf_counter())
        sampler.sample(
            [draft := ProposalBuilder(DraftChain(0, depth, GREEDY, [tokens[end]]), end, Keys(0, 0, repetition))]
        )
        clock.append(time.perf_counter())
        if draft.drawn < depth:
            raise UserError(f"the MTP head of {name} gave {draft.drawn} of {depth} drafts ({draft.error})")
        taps = model.forward(
            cache, [Segment(_DRAFTED, end, tokens[end : end + depth + 1])], tap_layers=[FINAL_NORM]
        ).taps
        slots.extend(0, end, taps[:kept])
        slots.add_tokens(0, end, tokens[end : end + kept])
        clock.append(time.perf_counter())
        timed.append([1e3 * (after - before) for before, after in pairwise(clock)])
        end += kept
    plain, drafting, verifying = map(mean, zip(*timed[1:], strict=True))
    quartiles = three_quartiles([(drafts + rows) / row for row, drafts, rows in timed[1:]])
    return {
        "context": context,
        "ms, a plain row": round(plain, 2),
        f"ms, {depth} drafts": round(drafting, 2),
        "ms, verifying them": round(verifying, 2),
        "ratio_round_to_row": round((drafting + verifying) / plain, 3),
        "median of that ratio": quartiles[1],
        "quartiles of that ratio": quartiles,
    }
