"""Turns skips into failures where the tests' needs have been installed, so that a green run means that they ran.

TESTS_REQUIRE lists packages, and a skip whose reason names one of them fails. If it has the word `all`, as under
`.ci/run`, every skip fails unless no installation could avoid it.

If TESTS_DEFER_TO names a file, those packages are not installed yet. A test that lacks one is then skipped and listed
in that file, so that `pytest @FILE` can run it after their installation. Every other skip is judged as before.
"""

import os
import re
from pathlib import Path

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


def list_requirements():
    return set(os.environ.get("TESTS_REQUIRE", "").split())


def find_missing_packages(reason):
    """Return the required packages that the reason of a skip names."""
    return (list_requirements() - {"all"}) & set(re.findall(r"\w+", reason.lower()))


def is_deferred(reason):
    return "TESTS_DEFER_TO" in os.environ and bool(find_missing_packages(reason))


def explain_failure(reason):
    """Return why a skip for this reason is a failure, or None if it is none."""
    if is_deferred(reason):
        return None
    if "all" in list_requirements():
        is_unavoidable = any(re.fullmatch(pattern, reason) for pattern in UNAVOIDABLE_SKIPS)
        return None if is_unavoidable else f"CI must run this test, so let .ci/run install what it needs: {reason}"
    missing_packages = find_missing_packages(reason)
    return f"TESTS_REQUIRE has {', '.join(sorted(missing_packages))}: {reason}" if missing_packages else None


def read_skip_reason(report):
    """Return the reason for which a test or a file was skipped, or None if it was not."""
    if not (report.skipped and isinstance(report.longrepr, tuple)):
        return None
    _, _, reason = report.longrepr
    return reason.removeprefix("Skipped: ")


def fail_if_avoidably_skipped(report):
    reason = read_skip_reason(report)
    if reason is not None and (failure := explain_failure(reason)):
        report.outcome = "failed"
        report.longrepr = failure
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return fail_if_avoidably_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return fail_if_avoidably_skipped((yield))


def pytest_terminal_summary(terminalreporter, config):
    """List the deferred tests. With xdist, only the main process has the reports of all."""
    if "TESTS_DEFER_TO" not in os.environ or hasattr(config, "workerinput"):
        return
    skips = terminalreporter.stats.get("skipped", ())
    test_ids = sorted({report.nodeid for report in skips if is_deferred(read_skip_reason(report) or "")})
    Path(os.environ["TESTS_DEFER_TO"]).write_text("".join(f"{test_id}\n" for test_id in test_ids), "utf-8")
