"""`dspark bench spec --against`: compares the speed of this dspark build with another's, on the same prompts.

The two builds sample different texts, and random differences in acceptance cause most of the error. So the speed is
also split into tokens per step and time per step, each with its own error. All repetitions are pooled, because a median
would hide rare events, such as a pause of speculation or a long prompt-lookup match.

Both builds run at once and with drafts, so the memory must hold the target twice. They get the same prompts in
alternating order, and their greedy texts are compared. If `--prompts` exceeds the set's size, prompts repeat.

Under `cases`, each figure has the values `this` and `other` over all repetitions together, their `ratio`, and its
standard `error`. The figures are `tok_s` (whole requests), `decode_tok_s` (after the first token), `tokens_per_step`,
`step_ms`, `drafted_per_step` and `ttft_ms`. `builds` says what ran.

A *case* is a workload, such as `t0` for one greedy request. For cases with one request, `serial_ms` has the quartiles
of each build's *serial time*, which is a step's time outside the forward passes, and of their `ratio`.

Four times as many prompts halve the error of a speed. `step_ms` depends less on chance. The error assumes independent
repetitions, so it misses lasting effects, such as a long pause of speculation or a process's memory layout. To see
those, compare a build with itself.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from dspark.bench.peer_servers import DsparkServer
from dspark.bench.record import Repetition, format_optional, pooled, pooled_ratio, remarks
from dspark.bench.report import three_quartiles
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.bench.serial_time import pass_logs
from dspark.bench.speculation import BenchOptions
from dspark.errors import UserError
from dspark.process.files.user_folders import expand_home
from dspark.process.output import tables

THIS = "this"
OTHER = "other"
_FIGURES: dict[str, tuple[str, Callable[[Repetition], tuple[float, float]]]] = {
    "tok_s": ("tokens/s, whole request", lambda repetition: repetition.work),
    "decode_tok_s": (
        "tokens/s after the first",
        lambda repetition: (repetition.decoded, repetition.decoded / (repetition.decode_rate or 1)),
    ),
    "tokens_per_step": ("tokens per step", lambda repetition: (repetition.decoded, repetition.steps)),
    "step_ms": (
        "ms per step",
        lambda repetition: (
            1000 * sum(answer.total_s - answer.ttft_s for answer in repetition.answers),
            repetition.steps,
        ),
    ),
    "drafted_per_step": (
        "drafts per step",
        lambda repetition: (repetition.speculation_total("drafted"), repetition.steps),
    ),
    "ttft_ms": ("TTFT, ms", lambda repetition: (1000 * repetition.ttft_s, 1)),
}
"""Each figure's label, and a function that returns what one repetition adds to its numerator and denominator."""


def other_build(path: Path) -> Path:
    """Return the `dspark` executable at `path`, which may be an environment or a checkout. Raises UserError."""
    path = expand_home(path).absolute()
    for file in (path, path / "bin/dspark", path / ".venv/bin/dspark"):
        if os.path.isfile(file) and os.access(file, os.X_OK):
            return file
    raise UserError(
        f"--against {path}: no dspark there that can be run: give the executable, an environment with bin/dspark, "
        "or a checkout in which `make setup` has run"
    )


def run(options: BenchOptions, other: Path, log: Callable[[str], None]) -> dict[str, Any]:
    """Run the benchmark, and return the result, whose keys the module's docstring lists.

    `other` is the executable of the other build.
    """
    server_arguments = (
        options.target,
        options.speculative,
        options.capacity,
        [*options.verifier_arguments, *options.local_arguments],
    )
    this_server = DsparkServer("this build", *server_arguments)
    other_server = DsparkServer(f"the other build ({other})", *server_arguments, other)
    serial_ms_by_case: dict[str, dict[str, list[float]]] = {}
    with pass_logs() as our_logs, pass_logs() as their_logs, BenchRunner(log) as runner:
        this_server.child.environment = our_logs.add_to(this_server.child.environment)
        other_server.child.environment = their_logs.add_to(other_server.child.environment)
        runner.start(other_server, this_server)  # the other build first, since it may refuse an option
        builds = {THIS: this_server.facts(), OTHER: other_server.facts() | {"program": str(other)}}
        prompts = options.prompts_for(this_server)
        for case in options.cases:
            repetition_count = options.prompts if case.is_single_prompt else options.repetitions
            arms = runner.measure(
                case, [BenchArm(THIS, this_server), BenchArm(OTHER, other_server)], prompts, repetition_count
            )
            if case.is_single_prompt:
                our_ms = our_logs.serial_ms_per_step([repetition.answers[0] for repetition in arms[THIS]])
                their_ms = their_logs.serial_ms_per_step([repetition.answers[0] for repetition in arms[OTHER]])
                serial_ms_by_case[case.name] = _compare_serial_times(our_ms, their_ms)
    cases = {case: compared(arms[THIS], arms[OTHER]) for case, arms in runner.record.repetitions.items()}
    return {
        "builds": builds,
        **options.facts,
        "cases": cases,
        "serial_ms": serial_ms_by_case,
        **runner.record.shared_keys(),
    }


def _compare_serial_times(
    this_build_ms: Sequence[float | None], other_build_ms: Sequence[float | None]
) -> dict[str, list[float]]:
    """Return the quartiles of both builds and of their ratio, or nothing if no repetition has both."""
    pairs = [(this, other) for this, other in zip(this_build_ms, other_build_ms, strict=True) if this and other]
    if not pairs:
        return {}
    return {
        THIS: three_quartiles([this for this, _ in pairs]),
        OTHER: three_quartiles([other for _, other in pairs]),
        "ratio": three_quartiles([this / other for this, other in pairs]),
    }


def compared(ours: Sequence[Repetition], theirs: Sequence[Repetition]) -> dict[str, dict[str, float | None]]:
    """Return every figure of this build (`ours`) and of the other (`theirs`), and their ratio with its error."""
    figures = {}
    for key, (_, read_fraction) in _FIGURES.items():
        this_fractions = [read_fraction(repetition) for repetition in ours]
        other_fractions = [read_fraction(repetition) for repetition in theirs]
        ratio, error = pooled_ratio(this_fractions, other_fractions)
        figures[key] = {THIS: pooled(this_fractions), OTHER: pooled(other_fractions), "ratio": ratio, "error": error}
    return figures


def as_table(result: Mapping[str, Any]) -> str:
    lines = [f"{result['speculative_config']}, answers of up to {result['max_tokens']} tokens, through HTTP"]
    for name, build in result["builds"].items():
        program_text = f", {build['program']}" if "program" in build else ""
        lines.append("{}: dspark {version}{}; {model} ({dtype}, {device})".format(name, program_text, **build))
    for case, figures in result["cases"].items():
        repetition_count = len(result["raw"][case][THIS]["tok_s"])
        rows = [[f"{case}, {repetition_count} repetitions", THIS, OTHER, "ratio", "standard error"]]
        for key, figure in figures.items():
            label, _ = _FIGURES[key]
            ratio = format_optional(figure["ratio"], 3), format_optional(figure["error"], 3)
            rows.append([f"  {label}", format_optional(figure[THIS]), format_optional(figure[OTHER]), *ratio])
        lines += ["", tables.as_columns(rows)]
        if serial_ms := result["serial_ms"].get(case):
            quartiles = (
                f"{name} {' '.join(format_optional(cut, 3) for cut in cuts)}" for name, cuts in serial_ms.items()
            )
            lines.append(f"  serial ms per step, quartiles: {'; '.join(quartiles)}")
    return "\n".join([*lines, "", *remarks(result)])
