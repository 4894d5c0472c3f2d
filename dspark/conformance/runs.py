"""Carries out the commands of `dspark conformance`: chooses the cases, runs them, and writes the reports.

A *case* checks one requirement of the wire protocol between a verifier, which runs the target model, and a drafter. The
testee's *facts* are the model identities that it needs in the handshake.

The cases are in `dspark_proto.conformance`, which needs no torch. This module has the parts that touch files and the
terminal. `worker` and `verifier` wrap dspark's own drafter and verifier as testees.
"""

import json
from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dspark.conformance.progress import ConformanceProgress, tell
from dspark.errors import UserError
from dspark_proto import ErrorCode, LocalProtocolError
from dspark_proto.conformance import (
    Case,
    ExitCode,
    Facts,
    KnownFailures,
    Peer,
    RemoteDrafter,
    RemoteVerifier,
    Report,
    Role,
    Testee,
    Unreachable,
    all_cases,
    as_html,
    as_junit,
    as_object,
    exit_code,
    facts_from_file,
    merged,
    reach,
    read_known_failures,
    reference_facts,
    reference_peers,
    run,
    run_self,
    run_selftest,
    select,
    summary,
)
from dspark_proto.conformance.admission import find_secret_refusal
from dspark_proto.conformance.intruders import find_admitted_intruder
from dspark_proto.conformance.open_transport import SCHEMES, why_silent, why_unavailable
from dspark_proto.conformance.report import run_label
from dspark_proto.transports import TransportError
from dspark_proto.transports.endpoint import parse_address, scheme_of
from dspark_proto.transports.security import NO_SECURITY, Security, check_fits
from dspark_proto.transports.text_file import TextFileError, decode


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The options of a run. `cases` holds ids or families, or nothing for all. `report` is the reports' directory."""

    cases: tuple[str, ...] = ()
    transports: tuple[str, ...] = ()
    known_failures: Path | None = None
    strict: bool = False
    as_json: bool = False
    report: Path | None = None
    exclude: tuple[str, ...] = ()


Say = Callable[[str], None]
"""Prints a line of the result."""

_SECRET_PROBLEMS = {
    ErrorCode.AUTH_REQUIRED: "the drafter asks for a secret: give its file with --secret-file",
    ErrorCode.AUTH_FAILED: "the drafter refuses the proof of the secret: give --secret-file the drafter's own secret",
    ErrorCode.AUTH_UNSUPPORTED: "the drafter has no secret: leave out --secret-file, and `secret` in the facts file",
}


def run_own(create_peers: Callable[[], Sequence[Peer]], options: RunOptions, say: Say) -> ExitCode:
    """Test dspark's worker and verifier on every transport, for `run --self`.

    The model-free reference peers run only in process. They share their protocol code with dspark's peers, so a real
    transport would show nothing new. ``create_peers`` is slow, and so is called only after the options are validated.
    """
    known_failures, cases = _validate_options(options, role=None)
    transports = _validate_transports(options)
    peers = [*(replace(peer, transports=("inproc",)) for peer in reference_peers()), *create_peers()]
    usable_transports = [transport for transport in transports if not why_unavailable(transport)]
    run_count = sum(len(peer.cases(cases, transport)) for peer in peers for transport in usable_transports)
    with ConformanceProgress(run_count) as progress:
        report = run_self(cases, transports, progress, peers, "own peers")
    return finish(report, known_failures, options, say)


def run_peers(create_peers: Callable[[], Sequence[Peer]], role: Role, options: RunOptions, say: Say) -> ExitCode:
    """Test dspark's peers of one role in process, for `run --worker` and `run --verifier`."""
    known_failures, cases = _validate_options(options, role)
    with ConformanceProgress(len(cases)) as progress:
        results = [peer.run(cases, "inproc", progress) for peer in create_peers()]
    return finish(merged(f"own {role}", results, unavailable={}), known_failures, options, say)


def _validate_transports(options: RunOptions) -> tuple[str, ...]:
    unknown = [name for name in options.transports if name not in SCHEMES]
    if unknown:
        raise UserError(f"--transport {unknown[0]}: use {', '.join(SCHEMES)}")
    return options.transports or SCHEMES


def run_testee(testee: Testee, name: str, options: RunOptions, say: Say) -> ExitCode:
    """Run the cases of the testee's role, and close the testee."""
    try:
        known_failures, cases = _validate_options(options, testee.role)
        if testee.role is Role.DRAFTER:
            reach(testee)  # raises `Unreachable` if the drafter does not answer
            if refusal := find_secret_refusal(testee):
                raise UserError(f"{name}: {_SECRET_PROBLEMS[refusal]}")
        if isinstance(testee, RemoteDrafter) and (intruder := find_admitted_intruder(testee)):
            say(f"{name}: {intruder}")
            return ExitCode.MUST_FAILED
        with ConformanceProgress(len(cases)) as progress:
            results = run(testee, cases, progress)
    except TransportError as error:
        raise UserError(f"--drafter {error}") from None
    except Unreachable as error:
        reason = f": {why_silent(testee.address)}" if isinstance(testee, RemoteDrafter) else ""
        say(f"{name}: {error}{reason}")
        return ExitCode.UNREACHABLE
    finally:
        testee.close()
    return finish(merged(name, [results], unavailable={}), known_failures, options, say)


def _validate_options(options: RunOptions, role: Role | None) -> tuple[KnownFailures | None, tuple[Case, ...]]:
    """Return the known failures and the chosen cases. Raises `UserError` now, not after minutes of testing."""
    known_failures = _load_known_failures(options.known_failures)
    _select_cases(options.cases, role)  # these two calls only check that every pattern matches a case
    _select_cases(options.exclude, option="--exclude")
    cases = select(role, options.cases, options.exclude)
    if not cases:
        raise UserError("--exclude leaves no case to run")
    if options.report is not None:
        try:
            options.report.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise UserError(f"--report {options.report}: {error.strerror}: give a directory") from None
    return known_failures, cases


def _select_cases(patterns: tuple[str, ...], role: Role | None = None, option: str = "--case") -> tuple[Case, ...]:
    """Return the cases that match `patterns`. Raises `UserError` for a pattern that matches no case."""
    for pattern in patterns:
        if not select(role, [pattern]):
            whose = "" if role is None else f" for a {role}"
            raise UserError(f"{option} {pattern}: no such case{whose} (dspark conformance list shows all)")
    return select(role, patterns)


def remote_drafter(
    address: str, facts: Path | None, max_wait_s: int | None, security: Security = NO_SECURITY
) -> Testee:
    """Return a testee for the drafter at `address`. A secret in `security` replaces the facts file's secret."""
    if facts is None:
        raise UserError("--facts: give a file with the drafter's identities; `dspark conformance facts` prints one")
    try:
        testee = RemoteDrafter(address, _load_facts(facts, max_wait_s), security)
        parse_address(address)
        check_fits(address, security)
        testee.facts = _with_secret(testee.facts, address, security)
        return testee
    except (Unreachable, TransportError) as error:
        raise UserError(f"--drafter {error}") from None


def remote_verifier(
    listen: str, facts: Path | None, max_wait_s: int | None, security: Security = NO_SECURITY
) -> Testee:
    """Return a testee for a verifier that will connect to `listen`. Its HELLO tells its model identities."""
    verifier_facts = replace(_load_facts(facts, max_wait_s), quiet_ms=20)
    try:
        testee = RemoteVerifier(listen, _with_secret(verifier_facts, listen, security), security)
    except (Unreachable, TransportError) as error:
        raise UserError(f"--listen {error}") from None
    except LocalProtocolError, ValueError:
        raise UserError(
            f"--listen {listen}: without --secret-file the harness listens on loopback only: use 127.0.0.1"
        ) from None
    tell(f"listening at {testee.endpoint}: start the verifier now")
    return testee


def _with_secret(facts: Facts, address: str, security: Security) -> Facts:
    """Add the shared secret to `facts`, with the transport's scheme, to which proofs of the secret are bound."""
    secret = security.psk()
    return replace(facts, secret=secret, binding=facts.binding or scheme_of(address)) if secret else facts


def _load_facts(path: Path | None, max_wait_s: int | None) -> Facts:
    try:
        facts = facts_from_file(path) if path else reference_facts()
    except ValueError as error:
        raise UserError(f"--facts {error}") from None
    return facts if max_wait_s is None else replace(facts, max_wait_ms=max_wait_s * 1000)


def _load_known_failures(path: Path | None) -> KnownFailures | None:
    if path is None:
        return None
    try:
        return read_known_failures(decode(path.read_bytes(), path))
    except TextFileError as error:
        raise UserError(f"--known-failures {error}") from None
    except (OSError, ValueError) as error:
        raise UserError(f"--known-failures {path}: {error}") from None


def finish(report: Report, known_failures: KnownFailures | None, options: RunOptions, say: Say) -> ExitCode:
    """Print the summary, write the report files, and return the exit code. A run without results fails."""
    if options.report is not None:
        files = {"json": json.dumps(as_object(report), indent=1), "xml": as_junit(report), "html": as_html(report)}
        for ending, text in files.items():
            (options.report / f"report.{ending}").write_text(text, "utf-8")
    say(json.dumps(_json_summary(report)) if options.as_json else summary(report))
    return exit_code(report, known_failures, strict=options.strict) if report.results else ExitCode.UNREACHABLE


def _json_summary(report: Report) -> dict[str, Any]:
    report_fields = as_object(report)
    del report_fields["results"]
    return {**report_fields, "failed": sorted({f"{r.case.id} {run_label(r)}" for r in report.results if not r.good})}


def selftest(cases: tuple[str, ...], *, as_json: bool, say: Say) -> ExitCode:
    """Check that the cases detect planted bugs, as `dspark_proto.conformance.selftest` describes."""
    outcome = run_selftest(_select_cases(cases), tell=tell)
    killed = len(outcome.mutants) - len(outcome.survivors)
    idle_case_ids = [case.id for case in outcome.idle]
    survivors = [mutant.name for mutant in outcome.survivors]
    wrong_case_ids = [result.case.id for result in outcome.wrong]
    counts = {
        "cases": len(outcome.cases),
        "mutants": len(outcome.mutants),
        "mutants_killed": killed,
        "idle_cases": len(idle_case_ids),
    }
    if as_json:
        dead = [mutant.name for mutant in outcome.dead]
        say(
            json.dumps({**counts, "idle": idle_case_ids, "survivors": survivors, "dead": dead, "wrong": wrong_case_ids})
        )
    else:
        say(f"{len(outcome.cases)} cases, {killed} of {len(outcome.mutants)} mutants found")
        lists = {
            "cases that found no mutant": idle_case_ids,
            "mutants that were not found": survivors,
            "cases that honest peers fail": wrong_case_ids,
        }
        for name, ids in lists.items():
            say(f"{name}: {' '.join(ids) or 'none'}")
    return ExitCode.PASSED if outcome.holds else ExitCode.SELF_CHECK_FAILED


def list_cases(patterns: tuple[str, ...], *, as_json: bool, say: Say) -> None:
    """Print the id, level, role, requirement and title of each case."""
    for case in _select_cases(patterns):
        if as_json:
            values = (case.id, case.title, case.anchor, case.level.value, case.role.value, case.bug)
            say(json.dumps(dict(zip(("id", "title", "anchor", "level", "role", "bug"), values, strict=True))))
        else:
            say(f"{case.id}  {case.level:<6}  {case.role:<8}  {case.anchor:<10}  {case.title}")


def show(case_id: str, say: Say) -> None:
    """Print what a case checks, and why."""
    matching_case = next((case for case in all_cases() if case.id == case_id), None)
    if matching_case is None:
        raise UserError(f"{case_id}: no such case (dspark conformance list shows all)")
    say(f"{matching_case.id}: {matching_case.title}\nfor a {matching_case.role.value}, {matching_case.level.value}")
    say(f"{matching_case.anchor}: {matching_case.requirement}\nhunts: {matching_case.bug}")
