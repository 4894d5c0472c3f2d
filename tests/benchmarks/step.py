"""`dspark bench step`: time a packed target's passes by batch size, against the memory and compute limits.

In an MoE model the tokens choose the experts, so the inputs are real text. Each request has its own text, and each
repetition uses another request.

The command times forward passes over packed weights, with 64 tokens already in the KV cache. Between them it times a
plain reading of the same weights. `ratio_step_to_reading` is the time of a pass with one token over the time of that
reading. `ratio_6_rows_to_1` compares a pass that verifies five drafts with one that verifies none.
`ratio_6_rows_to_multiplying` compares the former with a loop that does as many products of bytes in registers, and
nothing else.

There are 16 requests. For a MoE model, the reading and `weights_mb` cover only as many experts as one token uses.

`--context` sets another number of tokens in the KV cache. Only the first 256 are computed, and the others are copies of
their entries, so a long context takes seconds to set up.

With `--slowed`, one of two threads waits after each piece of work as long as that took. Shared ideally, the pass would
take 2/3 of the time that both threads spend working in it. `over ideal` is its real time divided by that.
"""

import ctypes
import json
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

from dspark.bench.report import milliseconds
from dspark.errors import UserError
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.packed.weights import best_instructions
from dspark.models.segments import Segment, Target
from tests.benchmarks import packed_probes
from tests.benchmarks.timed_passes import COMPUTED_TOKENS, as_packed, fill_slot, tokens_from

ROWS = (1, 2, 4, 6)
STREAMS = 16
PROMPT_TOKENS = 64
READING = "reading the weights"
MULTIPLYING = "multiplying 6 rows"


def run(model: Target, context: int, repetitions: int, text: Sequence[int]) -> dict[str, object]:
    """Median milliseconds of each kind of pass after `context` positions of `text`.

    Raises UserError for a target on torch.
    """
    model = _packed(model, context)
    cache = model.new_cache(STREAMS, context + max(ROWS))
    forward = partial(model.forward, cache)
    segment = partial(_segment, text)

    def cases(slot: int) -> dict[str, Callable[[], object]]:
        return {
            READING: model.read_weights,
            MULTIPLYING: partial(packed_probes.benchmark_multiplications, model, 6),
            **{f"{rows} row(s)": partial(forward, [segment(slot, context, rows)]) for rows in ROWS},
            f"{STREAMS} requests": partial(forward, [segment(each, context, 1) for each in range(STREAMS)]),
        }

    for slot in range(STREAMS):
        fill_slot(model, cache, slot, context, segment(slot, 0, COMPUTED_TOKENS).tokens)
    timed = [
        {name: milliseconds(case) for name, case in cases(repetition % STREAMS).items()}
        for repetition in range(repetitions)
    ]
    return {
        "instructions": best_instructions(),
        "context": context,
        "weights_mb": round(model.read_weights() / 1e6, 1),
        **{f"ms, {name}": round(median(repetition[name] for repetition in timed), 2) for name in timed[0]},
        "ratio_step_to_reading": round(median(repetition["1 row(s)"] / repetition[READING] for repetition in timed), 3),
        "ratio_6_rows_to_1": round(median(repetition["6 row(s)"] / repetition["1 row(s)"] for repetition in timed), 3),
        "ratio_6_rows_to_multiplying": round(
            median(repetition["6 row(s)"] / repetition[MULTIPLYING] for repetition in timed), 3
        ),
    }


def slowed(model: Target, context: int, repetitions: int, text: Sequence[int]) -> dict[str, object]:
    """Passes on two threads, of which one waits after each piece of work as long as that took.

    The threads time their own work in the same pass. Shared ideally between speeds of 1 and 1/2, it takes 2/3 of that
    sum, which no pass can beat. Passes on whole threads are no such bound: two of them share the memory's speed.
    """
    packed = _packed(model, context)
    cache = packed.new_cache(2, context + max(ROWS))
    fill_slot(packed, cache, 0, context, tokens_from(text, 0, COMPUTED_TOKENS))
    passes = {f"{rows} row(s)": _segment(text, 0, context, rows) for rows in (1, max(ROWS))}
    passes["prompt"] = _segment(text, 1, 0, min(context, PROMPT_TOKENS))

    def timed(segment: Segment, threads: int, work_ns: ctypes.c_int64 | None = None) -> float:
        packed.use_threads(threads)
        packed_probes.slow_last_thread(packed, work_ns)
        rows = [len(segment.tokens) - 1] if segment.slot else None
        return milliseconds(partial(packed.forward, cache, [segment], logit_rows=rows))

    def repetition(segment: Segment) -> dict[str, float]:
        work_ns = ctypes.c_int64()
        two = timed(segment, 2)
        uneven = timed(segment, 2, work_ns)
        one = timed(segment, 1)
        slow = timed(segment, 1, ctypes.c_int64())
        return {
            "ms": two,
            "over ideal": uneven / (work_ns.value / 1e6 * 2 / 3),
            "over two threads": uneven / two,
            "over one thread": uneven / one,
            "slowed speed": one / slow,
        }

    result: dict[str, object] = {"instructions": best_instructions(), "context": context}
    for name, segment in passes.items():
        figures = [repetition(segment) for _ in range(repetitions)]
        result |= {f"{key}, {name}": round(median(one[key] for one in figures), 3) for key in figures[0]}
    return result


def _packed(model: Target, context: int) -> PackedTarget:
    model = as_packed(model)
    if context + max(ROWS) > model.description.max_context:
        raise UserError(f"--context {context}: use {model.description.max_context - max(ROWS)} or less for this target")
    return model


def _segment(text: Sequence[int], slot: int, start: int, rows: int) -> Segment:
    first = slot * len(text) // STREAMS + start
    return Segment(slot, start, tokens_from(text, first, rows), rollback_floor=start)


def shown(result: dict[str, object], *, as_json: bool) -> str:
    return json.dumps(result, indent=1) if as_json else "\n".join(f"{key:29}{value}" for key, value in result.items())
