"""Measures jobs within a time budget.

Each job gets its weight's share of the time that is left, so later jobs make up for an overrun. A job has at least two
repetitions whatever the budget, because a standard error needs them. A trial has one.
"""

import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import mean

from dspark.app.serving import cores
from dspark.bench.record import BenchRecord
from dspark.bench.report import Log
from dspark.bench.runner import order_arms
from dspark.errors import UserError
from tests.benchmarks.jobs.results import ArmResult, JobResult
from tests.benchmarks.jobs.testbed import OTHER_BUILD, OWN, Arm, Job, Programs, Sample, Testbed

RACE_REPETITIONS = 2
"""The repetitions in which all of a job's peers take part. Only the fastest peer goes on."""
MAX_REPETITIONS = 24
"""More would repeat a prompt that a prefix cache still holds."""
_MAX_PROMPT_DIFFERENCE = 0.1
"""The share by which the engines' prompts may differ, since each renders templates and tools itself."""
_BUILDS = (OWN, OTHER_BUILD)


def measure_jobs(
    jobs: Sequence[Job], testbed: Testbed, budget_s: float, log: Log
) -> Iterator[tuple[Job, JobResult | UserError]]:
    """Yield each job's result as it ends, or its error. A job that fails does not cost the others."""
    end_s = time.monotonic() + budget_s
    method = describe_method(testbed.programs)
    for number, job in enumerate(jobs):
        now_s = time.monotonic()
        share_s = (end_s - now_s) * job.weight / sum(later.weight for later in jobs[number:])
        log(f"{job.name}: job {number + 1} of {len(jobs)}, for {max(share_s, 0):.0f} s")
        testbed.runner.record = BenchRecord()
        try:
            arms = _warm_up(job.workload.create_arms(job, testbed), log)
            samples, peer = repeat(arms, now_s + share_s, 1 if testbed.is_trial else MAX_REPETITIONS, log)
        except UserError as error:
            testbed.share({})  # one of the servers may have ended
            yield job, error
        else:
            by_arm = {name: _summarize(of_arm) for name, of_arm in samples.items()}
            yield job, JobResult(by_arm, peer, method, testbed.runner.record.others.used, testbed.is_trial)


def _warm_up(arms: Sequence[Arm], log: Log) -> list[Arm]:
    """Return the arms that can do the job. Raises UserError.

    Only the other build may fail, because it may be older than the feature. A lost peer would flatter dspark.
    """
    able = []
    for arm in arms:
        try:
            arm.warm_up()
        except UserError as error:
            if arm.name != OTHER_BUILD:
                raise
            log(f"{arm.name} is left out: {error}")
        else:
            able.append(arm)
    if all(arm.name in _BUILDS for arm in able):
        raise UserError("none of its peers was named")
    return able


def repeat(arms: Sequence[Arm], end_s: float, max_repetitions: int, log: Log) -> tuple[dict[str, list[Sample]], str]:
    """Measure the arms until about `end_s`. Return each arm's samples, and the fastest peer. Raises UserError."""
    samples: dict[str, list[Sample]] = {arm.name: [] for arm in arms}

    def mean_s(arm: Arm) -> float:
        return mean(sample.seconds for sample in samples[arm.name])

    def speed(arm: Arm) -> float:
        return mean(sample.counted_tokens or 1 for sample in samples[arm.name]) / mean_s(arm)

    for repetition in range(max_repetitions):
        latest = {arm.name: arm.measure(repetition) for arm in order_arms(arms, repetition)}
        _check_equal_prompts(latest)
        for name, sample in latest.items():
            samples[name].append(sample)
        log(f"  {repetition + 1}: " + "; ".join(f"{arm.name} {latest[arm.name].seconds:.2f} s" for arm in arms))
        fastest_peer = max((arm for arm in arms if arm.name not in _BUILDS), key=speed)
        if repetition + 1 >= RACE_REPETITIONS:
            arms = [arm for arm in arms if arm.name in _BUILDS or arm is fastest_peer]
            if time.monotonic() + sum(map(mean_s, arms)) / 2 > end_s:
                break
    return samples, fastest_peer.name


def _check_equal_prompts(samples: Mapping[str, Sample]) -> None:
    own = samples[OWN]
    for name, sample in samples.items():
        if abs(sample.prompt_tokens - own.prompt_tokens) > _MAX_PROMPT_DIFFERENCE * own.prompt_tokens:
            raise UserError(
                f"{name} had {sample.prompt_tokens} prompt tokens, and dspark {own.prompt_tokens}: "
                "nothing can be compared"
            )


def _summarize(samples: Sequence[Sample]) -> ArmResult:
    return ArmResult(
        [round(sample.seconds, 4) for sample in samples],
        [sample.counted_tokens for sample in samples],
        round(max(sample.peak_mib for sample in samples)),
    )


def describe_method(programs: Programs) -> str:
    """Name the machine and the builds. Raises UserError."""
    vector_set = next((name for name in ("avx512f", "avx2", "asimd") if name in cores.cpu_flags()), "")
    machine = f"{len(cores.choose().cores)} cores of {cores.cpu_name()} {vector_set.upper()}".rstrip()
    versions = " and ".join(map(_describe_build, programs.builds.values()))
    return f"{versions}, on {machine}"


def _describe_build(program: Path) -> str:
    """Return a build's version and Python, with its commit if it is installed in a checkout."""
    version = _read_output([str(program), "--version"])
    if not version:
        raise UserError(f"{program} is no dspark command")
    commit = _read_output(["git", "-C", str(program.parent), "rev-parse", "--short=8", "HEAD"])
    python = _read_output([str(program.resolve().with_name("python")), "--version"])
    return f"{version} ({', '.join(filter(None, (commit, python)))})"


def _read_output(command: Sequence[str]) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout.strip()
    except OSError, subprocess.SubprocessError:
        return ""
