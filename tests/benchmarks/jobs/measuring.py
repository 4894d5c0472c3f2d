"""Measures jobs. Each has exactly `REPETITIONS`, or one in a trial."""

import platform
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched
from pathlib import Path
from statistics import mean

from dspark import __version__
from dspark.app.serving import cores
from dspark.bench.record import BenchRecord
from dspark.bench.report import Log
from dspark.bench.runner import order_arms
from dspark.errors import UserError
from tests.benchmarks.jobs.quality import QualityJob
from tests.benchmarks.jobs.results import ArmResult, JobResult, QualityResult, Result
from tests.benchmarks.jobs.testbed import OTHER_BUILD, OWN, OWN_ARMS, Arm, Job, Sample, Testbed

REPETITIONS = 5
RACE_REPETITIONS = 2
"""The repetitions in which all of a job's peers take part. Only the fastest peer goes on."""
_MAX_PROMPT_DIFFERENCE = 0.1
"""The share by which the engines' prompts may differ, since each renders templates and tools itself."""


def measure_jobs(
    jobs: Sequence[Job | QualityJob], testbed: Testbed, method: str, budget_s: float, log: Log
) -> Iterator[tuple[str, Result | UserError]]:
    """Yield each job's name with its result or its error, as it ends. No job begins after `budget_s`."""
    started_s = time.monotonic()
    for number, job in enumerate(jobs, 1):
        elapsed_s = time.monotonic() - started_s
        if elapsed_s > budget_s:
            yield job.name, UserError("--minutes have run out; the same command goes on from here")
            continue
        log(f"{job.name}: job {number} of {len(jobs)}, after {elapsed_s / 60:.1f} minutes")
        try:
            if isinstance(job, QualityJob):
                yield job.name, QualityResult(*job.measure(testbed), method, testbed.is_trial)
            else:
                yield job.name, _time_job(job, testbed, method, log)
        except UserError as error:
            testbed.share({})  # one of the servers may have ended
            yield job.name, error


def _time_job(job: Job, testbed: Testbed, method: str, log: Log) -> JobResult:
    testbed.runner.record = BenchRecord()
    arms = _warm_up(job.workload.create_arms(job, testbed), log)
    repetitions, runs = (1, 1) if testbed.is_trial else (REPETITIONS, job.runs)
    by_arm, baseline = repeat(arms, repetitions, runs, log)
    return JobResult(by_arm, baseline, method, testbed.runner.record.others.used, testbed.is_trial)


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
    if all(arm.name in OWN_ARMS for arm in able):
        raise UserError("none of its peers was named")
    return able


def repeat(arms: Sequence[Arm], repetitions: int, runs: int, log: Log) -> tuple[dict[str, ArmResult], str]:
    """Return each arm's result, and the name of the fastest baseline. Raises UserError."""
    samples: dict[str, list[Sample]] = defaultdict(list)

    def speed(arm: Arm) -> float:
        of_arm = samples[arm.name]
        return sum(sample.counted_tokens or 1 for sample in of_arm) / sum(sample.seconds for sample in of_arm)

    for run in range(repetitions * runs):
        latest = {arm.name: arm.measure(run) for arm in order_arms(arms, run)}
        _check_equal_prompts(latest)
        for arm in arms:
            samples[arm.name].append(latest[arm.name])
        log(f"  {run + 1}: " + "; ".join(f"{arm.name} {latest[arm.name].seconds:.2f} s" for arm in arms))
        baseline = max((arm for arm in arms if arm.name not in OWN_ARMS), key=speed)
        if run + 1 == RACE_REPETITIONS * runs:
            arms = [arm for arm in arms if arm.name in OWN_ARMS or arm is baseline]
    return {name: _summarize(of_arm, runs) for name, of_arm in samples.items()}, baseline.name


def _check_equal_prompts(samples: Mapping[str, Sample]) -> None:
    own = samples[OWN]
    for name, sample in samples.items():
        if abs(sample.prompt_tokens - own.prompt_tokens) > _MAX_PROMPT_DIFFERENCE * own.prompt_tokens:
            raise UserError(
                f"{name} had {sample.prompt_tokens} prompt tokens, and dspark {own.prompt_tokens}: "
                "nothing can be compared"
            )


def _summarize(samples: Sequence[Sample], runs: int) -> ArmResult:
    repetitions = list(batched(samples, runs, strict=True))
    return ArmResult(
        [round(mean(sample.seconds for sample in repetition), 4) for repetition in repetitions],
        [round(mean(sample.counted_tokens for sample in repetition), 2) for repetition in repetitions],
        round(max(sample.peak_mib for sample in samples)),
    )


def describe_method() -> str:
    """Name this build, its commit and this machine."""
    git = ["git", "-C", str(Path(__file__).parent)]
    commit = _read_output([*git, "rev-parse", "--short=9", "HEAD"])
    # The command itself rewrites the manual.
    if _read_output([*git, "diff", "--name-only", "HEAD", "--", ":/", ":/!docs", ":/!README.md"]):
        commit += " with changes"
    build = ", ".join(filter(None, (commit, f"Python {platform.python_version()}")))
    vector_set = next((name for name in ("avx512f", "avx2", "asimd") if name in cores.cpu_flags()), "")
    machine = f"{len(cores.choose().cores)} cores of {cores.cpu_name()} {vector_set.upper()}".rstrip()
    return f"dspark {__version__} ({build}) on {machine}"


def _read_output(command: Sequence[str]) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout.strip()
    except OSError, subprocess.SubprocessError:
        return ""
