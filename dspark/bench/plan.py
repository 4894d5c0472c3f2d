"""`dspark bench plan`: measures the inputs of `dspark plan`, and tests its throughput predictions on a real engine.

`dspark plan` predicts tokens per second from a few timings, the *capacity model*. A *round* is an engine step with
`depth` drafts for each request. The *worker* is the drafter's process, which is reached through a relay that can add
delay. `spark` is the target's engine.

The timings come from three greedy loads: one request without drafts, and one and four requests with drafts. A drafter
that takes a pass for each draft also gets one request at depth 1. Then the loads in `PREDICTED` run, and the planned
speed is divided by the measured speed. Acceptance is an input of the model, so each load uses its own measured value.
"""

import queue
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Any, NamedTuple

from dspark.bench.relay import DelayedLink
from dspark.process.output import tables
from dspark.startup import capacity
from dspark.startup.capacity import CapacityInputs
from dspark.startup.speculative import ResolvedDrafter
from dspark.training.held_out import PROMPT_SETS
from dspark_spark.build import LoadedVerifier
from dspark_spark.engine.api import Delta, GenerateRequest, SamplingParams

ROUNDS = 16
SEVERAL = 4
PREDICTED = ((1, 20.0), (2, 0.0), (3, 5.0), (6, 0.0))
"""The loads to predict, as (concurrent requests, milliseconds added to the round trip to the worker)."""


class MeanRoundTimes(NamedTuple):
    """Means of a round while all requests decode: its length, its wait for drafts, and a request's tokens."""

    ms: float
    wait_ms: float
    tokens: float


def measured(
    build: Callable[[str], LoadedVerifier], worker: str, drafter: ResolvedDrafter, repetitions: int
) -> dict[str, Any]:
    """Fit the capacity model to a real engine, and compare its predictions with further loads.

    `build` takes a worker's address, and returns the target's engine, which has not been started.
    """
    depth = drafter.depth
    cases = [(1, 0.0, 0), (1, 0.0, depth), (SEVERAL, 0.0, depth), *((n, ms, depth) for n, ms in PREDICTED)]
    if depth > 1 and drafter.in_passes:
        cases.append((1, 0.0, 1))
    runs: list[list[MeanRoundTimes]] = [[] for _ in cases]
    with DelayedLink(worker) as link:
        spark = build(link.endpoint)
        spark.engine.groups.fixed = 1
        spark.engine.start()
        try:
            if spark.engine.link is None or not spark.engine.link.wait_up(30):
                raise RuntimeError("the drafter worker did not come up")
            for _ in range(repetitions):
                for run, (requests, delay_ms, deepest) in zip(runs, cases, strict=True):
                    link.delay(delay_ms)
                    spark.engine.core.rounds.max_depth = deepest or depth
                    run.append(_decode(spark, requests, speculate=deepest > 0))
        finally:
            spark.engine.stop()
    alone, one, several, *others = (MeanRoundTimes(*map(median, zip(*run, strict=True))) for run in runs)
    first_ms = min(one.wait_ms, others.pop().wait_ms) if len(others) > len(PREDICTED) else one.wait_ms
    inputs: dict[str, Any] = {
        "step_ms": alone.ms,
        "row_ms": max(0, several.ms - several.wait_ms - alone.ms) / (SEVERAL * (depth + 1) - 1),
        "draft_ms": first_ms,
        "draft_request_ms": max(0, several.wait_ms - one.wait_ms) / (SEVERAL - 1) * first_ms / one.wait_ms,
        "draft_depth_ms": (one.wait_ms - first_ms) / max(1, depth - 1),
        "acceptance": capacity.acceptance_for(several.tokens, depth),
        "depth": depth,
        "tap_bytes": 2 * drafter.config.tap_width,
    }
    results = [
        compared(
            CapacityInputs(**inputs, sessions=requests, rtt_ms=ms), 1000 * requests * seen.tokens / seen.ms, seen.tokens
        )
        for (requests, ms), seen in zip(PREDICTED, others, strict=True)
    ]
    return {"inputs": {name: round(value, 3) for name, value in inputs.items()}, "cases": results}


def _decode(spark: LoadedVerifier, requests: int, speculate: bool) -> MeanRoundTimes:
    steps: queue.SimpleQueue[tuple[float, float, int, Delta]] = queue.SimpleQueue()
    ends: queue.SimpleQueue[None] = queue.SimpleQueue()
    made = 0

    def sink(last: bool, delta: Delta) -> None:
        nonlocal made
        made += len(delta.token_ids)
        if last:  # when the last request has its first token, no prefill is left
            stages = spark.engine.stopwatch.take()[1]
            steps.put((time.perf_counter(), stages.get("drafter", 0) + stages.get("link", 0), made, delta))
        if delta.finish_reason:
            ends.put(None)

    params = SamplingParams(temperature=0.0, max_tokens=180, ignore_eos=True)
    for number, prompt in enumerate(PROMPT_SETS["self"][:requests], 1):
        ids = spark.tokenizer.encode(spark.tokenizer.apply_chat_template([{"role": "user", "content": prompt}]))
        request = GenerateRequest(f"plan-{number}", tuple(ids[-64:]), params, speculate=speculate)
        spark.engine.submit(request, partial(sink, number == requests))
    seen = [steps.get()]
    while len(seen) < ROUNDS + 3 and not seen[-1][3].finish_reason:
        seen.append(steps.get())
    if seen[-1][3].error:
        raise RuntimeError(f"the engine failed: {seen[-1][3].error}")
    for number in range(1, requests + 1):
        spark.engine.cancel(f"plan-{number}")
        ends.get()
    first, *rest = seen[2:]  # the first round also sends the prompt's hidden states to the worker
    ms = 1000 * (rest[-1][0] - first[0])
    wait_ms = 1000 * sum(step[1] for step in rest)
    return MeanRoundTimes(ms / len(rest), wait_ms / len(rest), (rest[-1][2] - first[2]) / len(rest) / requests)


def compared(setup: CapacityInputs, tok_s: float, tokens_per_step: float) -> dict[str, float]:
    planned = capacity.tok_s(replace(setup, acceptance=capacity.acceptance_for(tokens_per_step, setup.depth)))
    case = {name: getattr(setup, name) for name in ("sessions", "groups", "workers", "rtt_ms")}
    return case | {"tok_s": round(tok_s, 1), "planned_tok_s": round(planned, 1), "ratio": round(planned / tok_s, 3)}


def as_table(result: dict[str, Any]) -> str:
    text = tables.as_columns([list(result["cases"][0]), *(list(case.values()) for case in result["cases"])])
    options = [f"--{name.replace('_', '-')} {value}" for name, value in result.get("inputs", {}).items()]
    return f"{text}\n\ndspark plan {' '.join(options)}" if options else text
