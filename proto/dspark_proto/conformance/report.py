"""Turns the results of a conformance run into JSON, JUnit XML, a terminal summary and an exit code.

The JSON has every detail, and `report.schema.json` describes it. `matrix` renders the HTML page. Each result has three
verdicts: the testee's *behaviour*, the connection's state afterwards (*closure*), and leaked resources (*residue*). A
case's *anchor* is the id of its requirement in SPEC.md.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any, Final
from xml.sax.saxutils import escape, quoteattr

from .runner import Report
from .verdicts import Behaviour, CaseResult

FORMAT: Final = "dspark-conformance-report"
FORMAT_VERSION: Final = 1
SCHEMA_FILE: Final = Path(__file__).with_name("report.schema.json")


class ExitCode(IntEnum):
    """What `dspark conformance` exits with. 127 is reserved for testees that do not support a case."""

    PASSED = 0
    MUST_FAILED = 1
    SHOULD_FAILED = 2
    RESIDUE = 3
    UNREACHABLE = 4
    USAGE = 5
    SELF_CHECK_FAILED = 6
    KNOWN_FAILURES_OUTDATED = 7


@dataclass(frozen=True)
class KnownFailures:
    """The expected failures, as (case id, transport). The transport ``*`` stands for every transport."""

    entries: frozenset[tuple[str, str]]

    def covers(self, result: CaseResult) -> bool:
        """Return whether this result is listed as an expected failure."""
        return (result.case.id, result.transport) in self.entries or (result.case.id, "*") in self.entries

    def outdated(self, results: Iterable[CaseResult]) -> list[str]:
        """Return the entries whose case ran and passed, which must be taken off the list."""
        run_results = [result for result in results if result.behaviour is not Behaviour.SKIPPED]
        outdated_entries = []
        for case, transport in sorted(self.entries):
            matching = [
                result for result in run_results if result.case.id == case and transport in ("*", result.transport)
            ]
            if matching and all(result.good for result in matching):
                outdated_entries.append(f"{case} {transport}")
        return outdated_entries


def read_known_failures(text: str) -> KnownFailures:
    """Parse a file of known failures. Raises ``ValueError`` for a malformed line.

    Each line has a case id, and a transport's name if the case fails only there. ``#`` begins a comment.
    """
    entries = set()
    for number, line in enumerate(text.splitlines(), 1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        if len(words) > 2 or not words[0].startswith("DSP2-"):
            raise ValueError(f"line {number}: give a case id and, if needed, a transport")
        entries.add((words[0], words[1] if len(words) == 2 else "*"))
    return KnownFailures(frozenset(entries))


def exit_code(report: Report, known: KnownFailures | None = None, *, strict: bool = False) -> ExitCode:
    """Return the exit code of the worst finding: a failed MUST, an outdated known failure, a leak, a failed SHOULD.

    Failures that ``known`` lists do not count. A failed SHOULD counts only with ``strict``.
    """
    known_failures = known or KnownFailures(frozenset())
    if any(not known_failures.covers(result) for result in report.must_failed):
        return ExitCode.MUST_FAILED
    if known_failures.outdated(report.results):
        return ExitCode.KNOWN_FAILURES_OUTDATED
    if any(not known_failures.covers(result) for result in report.residue):
        return ExitCode.RESIDUE
    if strict and any(not known_failures.covers(result) for result in report.should_failed):
        return ExitCode.SHOULD_FAILED
    return ExitCode.PASSED


def as_object(report: Report) -> dict[str, Any]:
    """Return the report as an object for JSON, in the form of `report.schema.json`."""
    return {
        "format": FORMAT,
        "format_version": FORMAT_VERSION,
        "wire_version": "2.2",
        "testee": report.testee,
        "cases": len({result.case.id for result in report.results}),
        "runs": len(report.results),
        "must_failed": len(report.must_failed),
        "should_failed": len(report.should_failed),
        "residue": len(report.residue),
        "unsupported": sum(result.behaviour is Behaviour.UNSUPPORTED for result in report.results),
        "skipped": sum(result.behaviour is Behaviour.SKIPPED for result in report.results),
        "repeated": sum(result.attempts > 1 for result in report.results),
        "duration_ms": sum(result.duration_ms for result in report.results),
        "transports": list(report.transports),
        "unavailable": dict(report.unavailable),
        "behaviour": dict(Counter(result.behaviour.value for result in report.results)),
        "results": [_result_as_object(result) for result in report.results],
    }


def _result_as_object(result: CaseResult) -> dict[str, Any]:
    case = result.case
    return {
        "id": case.id,
        "title": case.title,
        "requirement": case.requirement,
        "anchor": case.anchor,
        "level": case.level.value,
        "role": case.role.value,
        "tags": list(case.tags),
        "bug": case.bug,
        "testee": result.testee,
        "transport": result.transport,
        "behaviour": result.behaviour.value,
        "closure": result.closure.value,
        "residue": result.residue.value,
        "duration_ms": result.duration_ms,
        "attempts": result.attempts,
        "note": result.note,
        "expected": result.expected,
        "actual": result.actual,
        "expected_hex": result.expected_frame.hex(),
        "actual_hex": result.actual_frame.hex(),
    }


def as_junit(report: Report) -> str:
    """Return the report as JUnit XML, with a suite for each testee, role and transport, and a test for each case."""
    suites: dict[str, list[CaseResult]] = {}
    for result in report.results:
        parts = (result.testee.replace(" ", "-"), result.case.role.value, result.transport)
        suites.setdefault(".".join(part for part in parts if part), []).append(result)
    lines = ['<?xml version="1.0" encoding="UTF-8"?>', f"<testsuites name={quoteattr(report.testee)}>"]
    for name, results in suites.items():
        failures = sum(not result.good for result in results)
        skipped = sum(result.left_out for result in results)
        attributes = f'tests="{len(results)}" failures="{failures}" skipped="{skipped}" time="{_seconds(results):.3f}"'
        lines.append(f"  <testsuite name={quoteattr(name)} {attributes}>")
        lines += [_junit_case(name, result) for result in results]
        lines.append("  </testsuite>")
    return "\n".join([*lines, "</testsuites>", ""])


def _junit_case(suite: str, result: CaseResult) -> str:
    opening_tag = (
        f"    <testcase classname={quoteattr(suite)} name={quoteattr(f'{result.case.id} {result.case.title}')}"
    )
    opening_tag += f' time="{_seconds([result]):.3f}"'
    if result.left_out:
        return f"{opening_tag}><skipped message={quoteattr(_printable(result.note))}/></testcase>"
    if result.good:
        return f"{opening_tag}/>"
    verdict = f"{result.behaviour.value}, {result.closure.value}, residue {result.residue.value}"
    text = f"{result.case.requirement}\n{result.note}"
    return f"{opening_tag}><failure message={quoteattr(verdict)}>{escape(_printable(text))}</failure></testcase>"


def _seconds(results: Iterable[CaseResult]) -> float:
    return sum(result.duration_ms for result in results) / 1000


def _printable(text: str) -> str:
    """Replace the control characters, most of which XML cannot hold."""
    return "".join(char if char.isprintable() or char == "\n" else "?" for char in text)


def run_label(result: CaseResult) -> str:
    """Return the testee's name and the transport, which tell the runs of one case apart."""
    return f"{result.testee} {result.transport}".strip()


def summary(report: Report) -> str:
    """Return a few lines for a terminal: each failure, and the requirement that it breaks."""
    lines = [
        f"{result.case.id} [{run_label(result)}] {result.behaviour.value}, {result.closure.value}, residue "
        f"{result.residue.value}: {result.case.title}\n    {result.case.anchor} ({result.case.level.value}): "
        f"{result.case.requirement}\n    {result.note}"
        for result in report.results
        if not result.good and result.attempts
    ]
    not_run_by_note = Counter(result.note for result in report.results if not result.attempts)
    lines += [f"TIMEOUT for {count} cases: {note}" for note, count in not_run_by_note.items()]
    lines += [
        f"{result.case.id} [{run_label(result)}] {result.behaviour.value}: {result.note}"
        for result in report.results
        if result.good and result.note and (result.attempts > 1 or result.behaviour is Behaviour.SKIPPED)
    ]
    skipped = sum(result.behaviour is Behaviour.UNSUPPORTED for result in report.results)
    lines += [f"transport {name} not available: {reason}" for name, reason in report.unavailable.items()]
    lines.append(
        f"{len(report.results)} runs on {', '.join(report.transports) or 'no transport'}: "
        f"{len(report.must_failed)} MUST failed, {len(report.should_failed)} SHOULD failed, "
        f"{len(report.residue)} left residue, {skipped} not supported by the testee; {_seconds(report.results):.0f} s"
    )
    return "\n".join(lines)
