"""`dspark bench plan`: measures the inputs of `dspark plan`, and tests its throughput predictions on a real engine.

`dspark plan` predicts tokens per second from a few timings, the *capacity model*. A *round* is an engine step with
`depth` drafts for each request. `spark` is the verifier, which reaches its worker through a relay that can add delay.

The timings come from three greedy loads: one request without drafts, and one and four requests with drafts. A drafter
that takes a pass for each draft also gets one request at depth 1. Then `PREDICTED_LOADS` run, and the planned
speed is divided by the measured speed. Acceptance is an input of the model, so each load uses its own measured value.
"""

import queue
import time
from collections.abc import Callable
from copy import replace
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

TIMED_ROUNDS = 16
BATCH_REQUESTS = 4
"""The number of concurrent requests in the load from which the cost of batching is fitted."""
PREDICTED_LOADS = ((1, 20.0), (2, 0.0), (3, 5.0), (6, 0.0))
"""The loads to predict, as (concurrent requests, milliseconds added to the round trip to the worker)."""


class MeanRoundTimes(NamedTuple):
    """The means of a round while all requests decode: its time, its wait for drafts, and its tokens per request."""

    ms: float
    wait_ms: float
    tokens: float


class _StepRecord(NamedTuple):
    """One engine step, with the tokens of all requests so far, and the output of the last request."""

    end_s: float
    draft_wait_s: float
    total_tokens: int
    delta: Delta


def run(
    build: Callable[[str], LoadedVerifier], worker: str, drafter: ResolvedDrafter, repetitions: int
) -> dict[str, Any]:
    """Fit the capacity model to a real engine, and compare its predictions with further loads.

    `build` takes a worker's address, and returns the target's engine, which has not been started.
    """
    depth = drafter.depth
    # Each load is (concurrent requests, added round trip in ms, draft depth). Depth 0 turns speculation off.
    loads = [
        (1, 0.0, 0),
        (1, 0.0, depth),
        (BATCH_REQUESTS, 0.0, depth),
        *((request_count, rtt_ms, depth) for request_count, rtt_ms in PREDICTED_LOADS),
    ]
    if depth > 1 and drafter.is_autoregressive:
        loads.append((1, 0.0, 1))
    rounds_by_load: list[list[MeanRoundTimes]] = [[] for _ in loads]
    with DelayedLink(worker) as link:
        spark = build(link.endpoint)
        spark.engine.groups.fixed = 1  # all requests share each forward pass
        spark.engine.start()
        try:
            if spark.engine.link is None or not spark.engine.link.wait_up(30):
                raise RuntimeError("the drafter worker did not come up")
            for _ in range(repetitions):
                for load_rounds, (requests, delay_ms, load_depth) in zip(rounds_by_load, loads, strict=True):
                    link.delay(delay_ms)
                    spark.engine.core.rounds.max_depth = load_depth or depth
                    load_rounds.append(_decode(spark, requests, speculate=load_depth > 0))
        finally:
            spark.engine.stop()
    undrafted, one_request, several_requests, *predicted_loads = (
        MeanRoundTimes(*map(median, zip(*load_rounds, strict=True))) for load_rounds in rounds_by_load
    )
    first_draft_ms = one_request.wait_ms
    if len(predicted_loads) > len(PREDICTED_LOADS):  # the extra load at depth 1 comes last
        first_draft_ms = min(first_draft_ms, predicted_loads.pop().wait_ms)
    extra_rows = BATCH_REQUESTS * (depth + 1) - 1  # the tokens that a pass of several requests has beyond one
    wait_per_extra_request_ms = max(0, several_requests.wait_ms - one_request.wait_ms) / (BATCH_REQUESTS - 1)
    inputs: dict[str, Any] = {
        "step_ms": undrafted.ms,
        "row_ms": max(0, several_requests.ms - several_requests.wait_ms - undrafted.ms) / extra_rows,
        "draft_ms": first_draft_ms,
        "draft_request_ms": wait_per_extra_request_ms * first_draft_ms / one_request.wait_ms,
        "draft_depth_ms": (one_request.wait_ms - first_draft_ms) / max(1, depth - 1),
        "acceptance": capacity.acceptance_for(several_requests.tokens, depth),
        "depth": depth,
        "tap_bytes": 2 * drafter.config.tap_width,  # the hidden states of one token, at 16 bits
    }
    results = [
        compared(
            CapacityInputs(**inputs, sessions=requests, rtt_ms=rtt_ms),
            1000 * requests * measured_round.tokens / measured_round.ms,
            measured_round.tokens,
        )
        for (requests, rtt_ms), measured_round in zip(PREDICTED_LOADS, predicted_loads, strict=True)
    ]
    return {"inputs": {name: round(value, 3) for name, value in inputs.items()}, "cases": results}


def _decode(spark: LoadedVerifier, request_count: int, speculate: bool) -> MeanRoundTimes:
    """Run concurrent greedy requests, and return the means of `TIMED_ROUNDS` rounds in which all of them decode."""
    steps: queue.SimpleQueue[_StepRecord] = queue.SimpleQueue()
    finished_requests: queue.SimpleQueue[None] = queue.SimpleQueue()
    generated_tokens = 0

    def on_delta(is_last_request: bool, delta: Delta) -> None:
        nonlocal generated_tokens
        generated_tokens += len(delta.token_ids)
        if is_last_request:  # when the last request has its first token, no prefill is left
            stage_times_s = spark.engine.stopwatch.take()[1]
            end_s = time.perf_counter()
            draft_wait_s = stage_times_s.get("drafter", 0) + stage_times_s.get("link", 0)
            steps.put(_StepRecord(end_s, draft_wait_s, generated_tokens, delta))
        if delta.finish_reason:
            finished_requests.put(None)

    params = SamplingParams(temperature=0.0, max_tokens=180, ignore_eos=True)
    for number, prompt in enumerate(PROMPT_SETS["self"][:request_count], 1):
        ids = spark.tokenizer.encode(spark.tokenizer.apply_chat_template([{"role": "user", "content": prompt}]))
        request = GenerateRequest(f"plan-{number}", tuple(ids[-64:]), params, speculate=speculate)
        spark.engine.submit(request, partial(on_delta, number == request_count))
    recorded_steps = [steps.get()]
    while len(recorded_steps) < TIMED_ROUNDS + 3 and not recorded_steps[-1].delta.finish_reason:
        recorded_steps.append(steps.get())
    if error := recorded_steps[-1].delta.error:
        raise RuntimeError(f"the engine failed: {error}")
    for number in range(1, request_count + 1):
        spark.engine.cancel(f"plan-{number}")
        finished_requests.get()
    first_step, *timed_steps = recorded_steps[2:]  # the first round also sends the prompt's hidden states to the worker
    total_ms = 1000 * (timed_steps[-1].end_s - first_step.end_s)
    wait_ms = 1000 * sum(step.draft_wait_s for step in timed_steps)
    tokens = timed_steps[-1].total_tokens - first_step.total_tokens
    round_count = len(timed_steps)
    return MeanRoundTimes(total_ms / round_count, wait_ms / round_count, tokens / round_count / request_count)


def compared(setup: CapacityInputs, tok_s: float, tokens_per_step: float) -> dict[str, float]:
    """Return a result row that compares the measured `tok_s` with the speed that is planned for `setup`.

    The plan uses the acceptance rate that the measured `tokens_per_step` implies.
    """
    planned_tok_s = capacity.tok_s(replace(setup, acceptance=capacity.acceptance_for(tokens_per_step, setup.depth)))
    case = {name: getattr(setup, name) for name in ("sessions", "groups", "workers", "rtt_ms")}
    return case | {
        "tok_s": round(tok_s, 1),
        "planned_tok_s": round(planned_tok_s, 1),
        "ratio": round(planned_tok_s / tok_s, 3),
    }


def as_table(result: dict[str, Any]) -> str:
    text = tables.as_columns([list(result["cases"][0]), *(list(case.values()) for case in result["cases"])])
    options = [f"--{name.replace('_', '-')} {value}" for name, value in result.get("inputs", {}).items()]
    return f"{text}\n\ndspark plan {' '.join(options)}" if options else text
