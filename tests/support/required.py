"""Tests are skipped where an optional package or program is missing. `make ci` has installed those in TESTS_REQUIRE, so
there a skip that names one of them is a failure.
"""

import os
import re

import pytest


def _judged(report):
    if report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
        if named := set(os.environ.get("TESTS_REQUIRE", "").split()) & set(re.findall(r"\w+", reason.lower())):
            report.outcome, report.longrepr = "failed", f"TESTS_REQUIRE has {', '.join(sorted(named))}: {reason}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return _judged((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return _judged((yield))
