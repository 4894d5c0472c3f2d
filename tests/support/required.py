"""Turns skips into failures where the tests' needs have been installed, so that a green run means that they ran.

TESTS_REQUIRE lists packages, and a skip whose reason names one of them fails. If it has the word `all`, as under
`.ci/run`, every skip fails unless no installation could avoid it.
"""

import os
import re

import pytest

UNAVOIDABLE_SKIPS = (
    # The processor or the kernel lacks something.
    r"needs (?i:avx\w*|neon\w*|x86-64|Linux on x86-64)",
    r"needs Linux with NUMA",
    r"needs `ulimit -l unlimited`",
    r"this system has no huge pages",
    r"this machine has RDMA devices",
    r"no IPv6 loopback address.*",
    # The test is for Windows.
    r"only Windows needs it",
    r"`make test-windows` builds them",
    # The test cannot force ZeroMQ into the state that it is about.
    r"the library did not notice the cut inside the message",
)
"""The patterns of the reasons for which CI may still skip a test."""


def explain_failure(reason):
    """Return why a skip for this reason is a failure, or None if it is none."""
    required = set(os.environ.get("TESTS_REQUIRE", "").split())
    if "all" in required:
        is_unavoidable = any(re.fullmatch(pattern, reason) for pattern in UNAVOIDABLE_SKIPS)
        return None if is_unavoidable else f"CI must run this test, so let .ci/run install what it needs: {reason}"
    named = required & set(re.findall(r"\w+", reason.lower()))
    return f"TESTS_REQUIRE has {', '.join(sorted(named))}: {reason}" if named else None


def fail_if_avoidably_skipped(report):
    if report.skipped and isinstance(report.longrepr, tuple):
        _, _, reason = report.longrepr
        if failure := explain_failure(reason.removeprefix("Skipped: ")):
            report.outcome = "failed"
            report.longrepr = failure
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return fail_if_avoidably_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return fail_if_avoidably_skipped((yield))
