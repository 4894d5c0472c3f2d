"""Skips the tests that would begin after CI's deadline, and says so.

This is a safety net: it lets CI end in time, with its results, on a machine that is far slower than expected.
"""

import math
import os
import time

import pytest

VARIABLE = "TESTS_DEADLINE"
"""The environment variable with the Unix time after which no further test begins."""
REASON = "the deadline of CI has passed"


def pytest_runtest_setup() -> None:
    if time.time() > float(os.environ.get(VARIABLE, math.inf)):
        pytest.skip(REASON)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    late_tests = [report for report in terminalreporter.stats.get("skipped", []) if REASON in str(report.longrepr)]
    if late_tests:
        terminalreporter.write_line(f"{len(late_tests)} tests did not run, because {REASON}: run `make test-all`")
