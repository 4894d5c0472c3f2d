"""Reads from pytest's output whether its tests have really run.

A report file would be simpler to read, but nothing except the console leaves the emulated machine of `make test-rdma`.
"""

import re
from collections import Counter

from tests.tooling.release.results import Status

SUMMARY_LINE = re.compile(r"^(?:=+ )?(\d+ \w+(?:, \d+ \w+)*) in [\d.]+s\b", re.MULTILINE)
SKIP_LINE = re.compile(r"^SKIPPED \[(\d+)\] \S+?: (.*)$", re.MULTILINE)
"""pytest prints these with `-ra`."""


def judge(output: str, exit_code: int) -> tuple[Status, str]:
    """Return the status of a command that has run pytest once or several times, and a note with its counts."""
    counts: Counter[str] = Counter()
    for summary in SUMMARY_LINE.findall(output):
        for count, outcome in re.findall(r"(\d+) (passed|failed|error|skipped|xfailed)", summary):
            counts[outcome] += int(count)
    if not counts:
        return Status.FAILED, f"no test ran, and the exit code was {exit_code}"

    skips_by_reason: Counter[str] = Counter()
    for count, reason in SKIP_LINE.findall(output):
        skips_by_reason[reason.strip()] += int(count)
    note = ", ".join(f"{count} {outcome}" for outcome, count in counts.items())
    if skips_by_reason:
        note += ": " + "; ".join(f"{reason} ({count})" for reason, count in skips_by_reason.items())

    if exit_code != 0 or counts["failed"] or counts["error"]:
        return Status.FAILED, note
    if not counts["passed"]:
        return Status.NOT_RUN, note
    return (Status.PARTLY_RUN if counts["skipped"] or counts["xfailed"] else Status.PASSED), note
