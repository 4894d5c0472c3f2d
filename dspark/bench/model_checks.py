"""The checks of `dspark bench report --target`, which say in plain words whether a model runs correctly here.

A *backend* is an engine (torch, llama.cpp, or dspark's CPU engine, called *packed*) with a CPU instruction set. Each
backend scores the same text, in a process of its own. The *reference* is the first backend that works, usually the
packed engine with the best instruction set. The checks ask whether its perplexity is sane, whether another RoPE would
fit the weights better, and whether the other backends agree with it. A check passes only if it has compared something.
Errors can name paths, so their texts go to the terminal and never into a finding.

docs/reference/benchmark-methods.md explains the limits, and tests/benchmarks/bench_rope_limits.py measures their
margins.
"""

import math
from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from functools import partial

import numpy as np

from dspark.app.doctor.checks import DoctorVerdict
from dspark.bench.isolation import CrashError, call_isolated
from dspark.bench.model_runs import PLAIN, BackendMeasurement, MeasuredBackend, PreparedModel, RopeChange, measure
from dspark.bench.report import Log, format_figures
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from dspark.models.engines.engine import LLAMA
from dspark.native import step_library
from dspark.process.calls.parent import ChildTimeoutError
from dspark.process.output.tables import Rows

MAX_PERPLEXITY = 100.0
MAX_DIVERGENCE_NATS = 0.05
# Thresholds for the perplexity with a changed RoPE, divided by the perplexity with the model's RoPE. See `judge_rope`.
_DECISIVE_RATIO = 0.5
_HELPFUL_RATIO = 0.95
_HARMFUL_RATIO = 1.1
_MIN_LOG_RANK_GAIN = 0.02
ROPE_CHANGES = (
    RopeChange("the other layout", swaps_layout=True),
    RopeChange("a tenth of the base", base_factor=0.1),
    RopeChange("ten times the base", base_factor=10),
)
_PLAIN_SCORED_TOKENS = 32
"""The portable C kernels (`PLAIN`) are slow, so they score only this many tokens, unless they are the reference."""
_RUN_TIMEOUT_S = 1800


@dataclass(frozen=True, slots=True)
class ModelFinding:
    verdict: DoctorVerdict
    reason: str


Findings = dict[str, ModelFinding]
"""Findings by the question that each answers."""
Outcome = BackendMeasurement | ModelFinding
"""A run's measurement, or the reason why there is none."""


def check_model(model: PreparedModel, timing_s: float, log: Log) -> tuple[Findings, Rows]:
    """Run the model on every backend, timing each for `timing_s`. Return the findings and the table of speeds."""
    outcomes = _run_backends(model, timing_s, log)
    reference_backend = _find_reference(outcomes)
    reference = outcomes[reference_backend] if reference_backend else None
    perplexity_finding = ModelFinding(DoctorVerdict.NOT_CHECKED, "no engine has run the model")
    rope_finding = ModelFinding(DoctorVerdict.NOT_CHECKED, "this needs the packed engine")
    if reference_backend and isinstance(reference, BackendMeasurement):
        perplexity_finding = judge_perplexity(reference.perplexity, model.vocab_size)
        if reference_backend.engine == "packed":
            outcomes_by_rope_change = {
                change: _run(model, reference_backend, log, rope_change=change) for change in ROPE_CHANGES
            }
            rope_finding = judge_rope(reference, outcomes_by_rope_change, model.vocab_size)
    findings = {"Is the perplexity sane?": perplexity_finding, "Does the RoPE fit the weights?": rope_finding}
    for other_backend, outcome in outcomes.items():
        comparison = f"agree with {reference_backend}" if reference_backend else "run"
        question = f"Does {other_backend} {comparison}?"
        if isinstance(outcome, ModelFinding):
            findings[question] = outcome
        elif other_backend != reference_backend and isinstance(reference, BackendMeasurement):
            findings[question] = judge_agreement(reference, outcome)
    return findings, _tabulate_speeds(outcomes)


def _run_backends(model: PreparedModel, timing_s: float, log: Log) -> dict[MeasuredBackend, Outcome]:
    outcomes: dict[MeasuredBackend, Outcome] = {}
    for instructions in reversed(step_library.usable_instructions()):
        backend = MeasuredBackend("packed", instructions)
        is_shortened = instructions == PLAIN and _find_reference(outcomes) is not None
        text_ids = model.text_ids[:_PLAIN_SCORED_TOKENS] if is_shortened else model.text_ids
        outcomes[backend] = _run(replace(model, text_ids=text_ids), backend, log, timing_s)
    # torch uses dspark's kernels too, so it gets an instruction set that is known to work.
    working_backend = _find_reference(outcomes) or next(iter(outcomes))
    for engine in model.obstacles:  # its keys are all engines
        if engine != "packed":
            backend = MeasuredBackend(engine, working_backend.instructions)
            outcomes[backend] = _run(model, backend, log, timing_s)
    return outcomes


def _find_reference(outcomes: Mapping[MeasuredBackend, Outcome]) -> MeasuredBackend | None:
    return next((backend for backend, outcome in outcomes.items() if isinstance(outcome, BackendMeasurement)), None)


def _run(
    model: PreparedModel,
    backend: MeasuredBackend,
    log: Log,
    timing_s: float = 0.0,
    rope_change: RopeChange | None = None,
) -> Outcome:
    if obstacle := model.obstacles[backend.engine]:
        return ModelFinding(DoctorVerdict.NOT_CHECKED, obstacle)
    purpose = f"to try RoPE with {rope_change.label}" if rope_change else "and timing it"
    log(f"scoring {len(model.text_ids)} tokens on {backend}, {purpose}")
    try:
        measurement = call_isolated(partial(measure, model, backend, timing_s, rope_change), _RUN_TIMEOUT_S)
    except ChildTimeoutError:
        return ModelFinding(
            DoctorVerdict.NOT_CHECKED, f"it hangs or is too slow: stopped after {_RUN_TIMEOUT_S // 60} minutes"
        )
    except UserError as error:
        return report_error(error, str(backend), log)
    log(f"  perplexity {measurement.perplexity:,.1f}")
    if math.isnan(measurement.perplexity):
        return ModelFinding(DoctorVerdict.FAILED, f"{backend} computes logits that are NaN or infinite")
    return measurement


def report_error(error: UserError, subject: str, log: Log) -> ModelFinding:
    """Log an error of `subject`, and return it as a finding that holds nothing private."""
    log(f"{subject}: {error}")
    cause = str(error) if isinstance(error, CrashError) else "it ended with an error, which the terminal shows"
    return ModelFinding(DoctorVerdict.FAILED, f"{subject}: {cause}")


def _is_guessing(perplexity: float, vocab_size: int) -> bool:
    """Return whether a model is hardly better than the uniform distribution, whose perplexity is `vocab_size`."""
    return perplexity > vocab_size / 2


def judge_perplexity(perplexity: float, vocab_size: int) -> ModelFinding:
    """Judge the reference's perplexity. Random weights do not fail, because people use them to measure speed."""
    perplexity_text = f"it is {perplexity:,.1f} on English prose"
    if _is_guessing(perplexity, vocab_size):
        reason = f"{perplexity_text}, which is mere guessing: unless its weights are random, THE MODEL IS BROKEN here"
        return ModelFinding(DoctorVerdict.INCONCLUSIVE, reason)
    if perplexity > MAX_PERPLEXITY:
        causes = "the file is damaged or too coarsely quantised, dspark misreads it, or the model knows little English"
        return ModelFinding(
            DoctorVerdict.FAILED, f"{perplexity_text}, above the limit of {MAX_PERPLEXITY:.0f}: {causes}"
        )
    return ModelFinding(DoctorVerdict.PASSED, f"{perplexity_text}, and the limit is {MAX_PERPLEXITY:.0f}")


def judge_rope(reference: BackendMeasurement, changed: Mapping[RopeChange, Outcome], vocab_size: int) -> ModelFinding:
    """Judge a model's RoPE by whether a changed RoPE predicts the text better. `changed` has those runs.

    A wrong base can leave the perplexity within the range of healthy models. And if the file itself states it, all
    engines agree on it.

    A small gain alone proves nothing: the healthy granite-3.1-1b-a400m gains from a smaller and from a larger base, and
    an overconfident model gains from whatever flattens its distributions. So such a gain fails the check only if the
    other changes do harm, and if the right tokens also rank higher.
    """
    measurements = {change: outcome for change, outcome in changed.items() if isinstance(outcome, BackendMeasurement)}
    if len(measurements) < len(changed):
        return ModelFinding(DoctorVerdict.NOT_CHECKED, "a run with a changed RoPE gave no result")
    best_change = min(measurements, key=lambda change: measurements[change].perplexity)
    best_run = measurements.pop(best_change)
    if _is_guessing(min(reference.perplexity, best_run.perplexity), vocab_size):
        return ModelFinding(DoctorVerdict.INCONCLUSIVE, "the model only guesses with every RoPE that was tried")
    effect = f"{best_change.label} takes the perplexity from {reference.perplexity:,.1f} to {best_run.perplexity:,.1f}"
    ratio = best_run.perplexity / reference.perplexity
    if ratio > _HELPFUL_RATIO:
        return ModelFinding(DoctorVerdict.PASSED, f"no change to it clearly helps: at best, {effect}")
    others_harm = all(other.perplexity > _HARMFUL_RATIO * reference.perplexity for other in measurements.values())
    ranks_higher = reference.mean_log_rank - best_run.mean_log_rank > _MIN_LOG_RANK_GAIN
    if ratio < _DECISIVE_RATIO or (others_harm and ranks_higher):
        return ModelFinding(
            DoctorVerdict.FAILED, f"{effect}: probably the file has a wrong RoPE, or dspark misreads it"
        )
    return ModelFinding(DoctorVerdict.INCONCLUSIVE, f"{effect}, but in a way that also occurs with healthy models")


def judge_agreement(reference: BackendMeasurement, other: BackendMeasurement) -> ModelFinding:
    """Compare two backends by their mean KL divergence, which shows errors that cancel out in a perplexity."""
    token_count = len(other.distributions)
    smallest_probability = np.finfo(np.float64).tiny
    p = np.maximum(reference.distributions[:token_count], smallest_probability)
    q = np.maximum(other.distributions, smallest_probability)
    divergence = float((p * np.log(p / q)).sum(axis=1).mean())
    figures = f"KL divergence {divergence:.4f} nats over {token_count} tokens, limit {MAX_DIVERGENCE_NATS}"
    if token_count == len(reference.distributions):
        figures += f"; perplexity {other.perplexity:,.1f} against {reference.perplexity:,.1f}"
    if divergence <= MAX_DIVERGENCE_NATS:
        return ModelFinding(DoctorVerdict.PASSED, f"they predict nearly the same ({figures})")
    return ModelFinding(DoctorVerdict.FAILED, f"they differ by more than rounding should cause ({figures})")


def judge_drafts(
    alone: Sequence[TimedCompletion], drafted: Sequence[TimedCompletion], engine: str, dtype: str
) -> ModelFinding:
    """Compare a server's greedy answers to the same prompts, without and with drafts."""
    changed_count = sum(
        1
        for undrafted_answer, drafted_answer in zip(alone, drafted, strict=True)
        if undrafted_answer.text != drafted_answer.text
    )
    if changed_count:
        changed_text = f"{changed_count} of {len(alone)} greedy answers changed"
        if engine == LLAMA or dtype == "bf16":
            cause = "this engine's logits depend on the batch, so two nearly tied tokens can swap places"
            return ModelFinding(DoctorVerdict.INCONCLUSIVE, f"{changed_text}, but {cause}")
        return ModelFinding(DoctorVerdict.FAILED, f"{changed_text}, which must never happen on this engine")
    verified_tokens = sum(answer.speculation.get("verified", 0) for answer in drafted)
    accepted_tokens = sum(answer.speculation.get("accepted", 0) for answer in drafted)
    if not verified_tokens:
        return ModelFinding(DoctorVerdict.NOT_CHECKED, "the server verified no drafts in these answers")
    unchanged_text = f"{len(alone)} of {len(alone)} greedy answers stayed the same"
    return ModelFinding(
        DoctorVerdict.PASSED, f"{unchanged_text}, with {accepted_tokens} of {verified_tokens} draft tokens accepted"
    )


def _tabulate_speeds(outcomes: Mapping[MeasuredBackend, Outcome]) -> Rows:
    rows: list[Sequence[object]] = [["engine", "prefill, tokens/s", "decode, tokens/s"]]
    for backend, outcome in outcomes.items():
        if isinstance(outcome, BackendMeasurement) and (speed := outcome.speed):
            rows.append([backend, *format_figures(speed.prefill_tokens_per_s, speed.decode_tokens_per_s)])
        else:
            rows.append([backend, "not measured", "not measured"])
    return rows
