"""Runs the GPU tests and doctor's checks, on several cores, since most of their time goes into compiling kernels."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from pathlib import Path

import pytest

from dspark.app.doctor.check_process import run_check
from dspark.app.doctor.checks import (
    CannotCheckError,
    DoctorCheck,
    DoctorVerdict,
    MismatchError,
    list_cuda_checks,
    list_torch_checks,
)
from tests.benchmarks.jobs.gpu.setting import TESTS_LOG, Fields, GpuSetting

_ROOT = Path(__file__).resolve().parents[4]
_MAX_TEST_PROCESSES = 8
_USES_MARKER = re.compile(r"mark\.gpu\b")
DOCTOR_LIMIT_S = 120.0


def list_gpu_test_files() -> list[str]:
    """Return the files that use the marker `gpu`. Importing all others would take longer than these tests."""
    files = sorted((_ROOT / "tests").rglob("test_*.py"))
    return [str(file.relative_to(_ROOT)) for file in files if _USES_MARKER.search(file.read_text("utf-8"))]


def run_tests(fields: Fields) -> str:
    """Run the tests with the marker `gpu`. The log gets each verdict at once."""
    log = GpuSetting(**fields).result_file(TESTS_LOG)
    if not (files := list_gpu_test_files()):
        raise CannotCheckError("no test has the marker `gpu`")
    process_count = min(_MAX_TEST_PROCESSES, os.process_cpu_count() or 1)
    options = ["-m", "gpu", "-n", str(process_count), "--verbosity=1", "--tb=short", "--durations=10", "-rfEs"]
    with log.open("w", encoding="utf-8") as output:
        command = [sys.executable, "-m", "pytest", *options, *files]
        status = subprocess.call(command, cwd=_ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)
    lines = log.read_text("utf-8", "replace").strip().splitlines() or [f"pytest has ended with status {status}"]
    totals = lines[-1].strip("= ")
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        raise MismatchError("\n".join([totals, *(line for line in lines if line.startswith(("FAILED", "ERROR")))]))
    if "passed" not in totals:
        raise CannotCheckError(totals)
    return totals


def run_doctor(fields: Fields) -> str:
    """Run doctor's comparisons with the CPU side by side, each in its own process."""
    setting = GpuSetting(**fields)

    def run(check: DoctorCheck) -> DoctorVerdict:
        outcome = run_check(replace(check, limit_s=DOCTOR_LIMIT_S))
        setting.log(f"doctor, {check.title}: {outcome.verdict}: {outcome.summary}\n{outcome.details}".strip())
        return outcome.verdict

    checks = [*list_cuda_checks(setting.device), *list_torch_checks(setting.device)]
    with ThreadPoolExecutor(os.process_cpu_count()) as threads:
        verdicts = list(threads.map(run, checks))
    results = zip(checks, verdicts, strict=True)
    others = [f"{check.title}: {verdict}" for check, verdict in results if verdict is not DoctorVerdict.PASSED]
    summary = "; ".join([f"{len(checks) - len(others)} of {len(checks)} checks have passed", *others])
    if DoctorVerdict.FAILED in verdicts:
        raise MismatchError(summary)
    if DoctorVerdict.PASSED not in verdicts:
        raise CannotCheckError(summary)
    return summary
