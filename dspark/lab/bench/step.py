"""`dspark bench step`: passes of a packed target by their rows, beside the machine's two limits, in turns.

Tokens choose their experts, so the rows are real text: each request has its own, and each turn another request.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median

from dspark.errors import UserError
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.packed.weights import best_instructions
from dspark.models.segments import Segment, Target

ROWS = (1, 2, 4, 6)
STREAMS = 16
READING, MULTIPLYING = "reading the weights", "multiplying 6 rows"


def run(model: Target, context: int, turns: int, text: Sequence[int]) -> dict[str, object]:
    """Median milliseconds of each kind of pass behind `context` positions of `text`.

    Raises UserError for a target on torch.
    """
    if not isinstance(model, PackedTarget):
        raise UserError("this measures the pass from packed weights: use --dtype packed and a target that has it")
    if context + max(ROWS) > model.description.max_context:
        raise UserError(f"--context {context}: use {model.description.max_context - max(ROWS)} or less for this target")
    forward = partial(model.forward, model.new_cache(STREAMS, context + max(ROWS)))

    def segment(slot: int, start: int, rows: int) -> Segment:
        first = slot * len(text) // STREAMS + start
        return Segment(slot, start, [text[at % len(text)] for at in range(first, first + rows)], firm=start)

    def cases(slot: int) -> dict[str, Callable[[], object]]:
        return {
            READING: model.read_weights,
            MULTIPLYING: partial(model.only_multiply, 6),
            **{f"{rows} row(s)": partial(forward, [segment(slot, context, rows)]) for rows in ROWS},
            f"{STREAMS} requests": partial(forward, [segment(each, context, 1) for each in range(STREAMS)]),
        }

    for slot in range(STREAMS):
        forward([segment(slot, 0, context)], logit_rows=())
    timed = [{name: _milliseconds(case) for name, case in cases(turn % STREAMS).items()} for turn in range(turns)]
    return {
        "instructions": best_instructions(),
        "context": context,
        "weights_mb": round(model.read_weights() / 1e6, 1),
        **{f"ms, {name}": round(median(turn[name] for turn in timed), 2) for name in timed[0]},
        "ratio_step_to_reading": round(median(turn["1 row(s)"] / turn[READING] for turn in timed), 3),
        "ratio_6_rows_to_1": round(median(turn["6 row(s)"] / turn["1 row(s)"] for turn in timed), 3),
        "ratio_6_rows_to_multiplying": round(median(turn["6 row(s)"] / turn[MULTIPLYING] for turn in timed), 3),
    }


def _milliseconds(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return 1e3 * (time.perf_counter() - started)


def shown(result: dict[str, object], *, as_json: bool) -> str:
    return json.dumps(result, indent=1) if as_json else "\n".join(f"{key:29}{value}" for key, value in result.items())
