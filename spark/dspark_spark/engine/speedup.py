"""Estimates how long the tokens of each step would have taken without drafts, which gives the speedup on real traffic.

Without drafts, one step gives each decoding request one token. The time of that *plain step* cannot be measured while
drafts are in use, so it comes from the planner's curve of pass times by batch size (`pacing.pass_times`). The curve is
scaled to match this step's measured pass, so a busy machine slows both times alike.

The estimate covers decoding only. It leaves out prefill, and it assumes that as many requests would run at once.
"""

from collections.abc import Mapping

from dspark_spark.drafting.decode_time import DecodeStep, DecodeTime, DraftWait
from dspark_spark.drafting.leases import WorkerTotals
from dspark_spark.engine.pacing.pass_times import PassTimes
from dspark_spark.engine.step import EngineStep


def record_decode_time(step: EngineStep, laps: Mapping[str, float], pass_times: PassTimes, load: int) -> DecodeStep:
    """Return a finished step's real and plain decode time, and add each request's share to its worker's totals.

    `laps` has the seconds of each phase of the step. `load` is the number of all decoding requests. With two request
    groups, the step has only half of them.
    """
    batch = step.batch
    requests = len(batch.decoding)
    batch_tokens = batch.decode_rows()
    spent_s = sum(laps.values())
    is_plain = not step.asked and batch_tokens == requests == load
    if is_plain and not batch.prefilling:
        return DecodeStep(DecodeTime(spent_s, spent_s, requests))

    expected_pass_s = float(pass_times.curve(requests).seconds(batch_tokens))
    pass_s = laps["verify"]
    sample_s = laps["sample"]
    if batch.prefilling:  # the measured times include the prompts
        spent_s += expected_pass_s - pass_s - sample_s
        pass_s = expected_pass_s
        sample_s = 0.0
    if is_plain:
        return DecodeStep(DecodeTime(spent_s, spent_s, requests))

    # This pass may have been slowed by capturing a new CUDA graph, which plain steps of a constant size would not be.
    slowdown = 1.0 if pass_times.size_change_s else pass_s / expected_pass_s
    plain_step_s = slowdown * float(pass_times.curve(load).seconds(load)) + load * sample_s / batch_tokens
    token_s = plain_step_s / load

    steps_without_drafts = 0
    steps_by_worker: dict[WorkerTotals, list[int]] = {}
    for outcome in step.outcomes[:requests]:  # the further outcomes are first tokens after a prefill
        steps_without_drafts += outcome.steps_without_drafts
        if outcome.worker is not None:
            steps_by_worker.setdefault(outcome.worker, []).append(outcome.steps_without_drafts)
    shares = {}
    for worker, steps in steps_by_worker.items():
        share = DecodeTime(spent_s * len(steps) / requests, sum(steps) * token_s, len(steps))
        worker.decode_time = worker.decode_time.plus(share)
        shares[worker.address, worker.drafter] = share
    return DecodeStep(DecodeTime(spent_s, steps_without_drafts * token_s, requests), _find_wait(step, laps), shares)


def _find_wait(step: EngineStep, laps: Mapping[str, float]) -> DraftWait | None:
    """Return the step's wait for drafts, or None if it asked no drafter."""
    worker_s = laps.get("drafter", 0.0)
    if not step.asked:
        return DraftWait(worker_s=worker_s) if step.max_drafted_depth else None  # a drafter on the target's GPU
    is_answered = all([request.lease.replied for round_ in step.due for request in round_.asked.values()])
    return DraftWait.of(worker_s, laps["send"] + laps["link"], is_answered=is_answered)
