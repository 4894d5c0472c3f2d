"""Runs conformance cases against a testee.

A case's script drives the testee through a harness, such as `DrafterHarness`. Each case gets three verdicts: the
testee's *behaviour*, the connection's state afterwards (*closure*), and leaked resources (*residue*).

Nothing that a testee sends ends the run: an unexpected exception in the harness becomes the verdict ERROR. On the real
clock, a failure that a busy machine can cause counts only if it repeats (`run_case`).
"""

import time
from collections.abc import Callable, Iterable, Sequence
from copy import replace
from dataclasses import dataclass, field

from ..errors import RemoteProtocolError
from ..frame import encode_frame
from ..hello import Compatibility
from ..negotiation import compatibility_of, hello_message
from ..transports import TransportError
from .as_codec import Codec, CodecHarness
from .as_drafter import HELLO_TIMEOUT_MS, VerifierHarness
from .as_joiner import Joiner, JoinHarness
from .as_verifier.under_test import DrafterHarness
from .clock import NS_PER_MS
from .links import ClientLink
from .record import JOIN_ROLES, Case, Level, Role
from .testees import Testee
from .verdicts import (
    Behaviour,
    CaseFailed,
    CaseHarness,
    CaseResult,
    Closure,
    Residue,
    Skipped,
    TimedOut,
    Unreachable,
    Unsupported,
    WrongCode,
)

FRAME_BYTES_SHOWN = 1024
SLOWDOWNS = (1, 3, 9)
"""The factors by which a case's short intervals are stretched in successive attempts."""
STALL_MS = 250
"""An attempt is repeated if the harness itself got no CPU for longer than this, times the attempt's slowdown."""
DEADLINES_PER_CASE = 24
"""An attempt may last this many times the testee's `deadline_ms`, plus its `max_wait_ms`."""


@dataclass(frozen=True)
class Report:
    """All results of a run. ``unavailable`` names transports that could not be used, with the reason."""

    testee: str
    results: tuple[CaseResult, ...]
    unavailable: dict[str, str] = field(default_factory=dict)

    @property
    def transports(self) -> tuple[str, ...]:
        """The transports for which there are results."""
        return tuple(dict.fromkeys(result.transport for result in self.results))

    @property
    def must_failed(self) -> tuple[CaseResult, ...]:
        """The failed results of MUST requirements."""
        return tuple(result for result in self.results if result.must_failed)

    @property
    def should_failed(self) -> tuple[CaseResult, ...]:
        """The failed results of SHOULD requirements."""
        return tuple(result for result in self.results if result.failed and result.case.level is Level.SHOULD)

    @property
    def residue(self) -> tuple[CaseResult, ...]:
        """The results in which the testee leaked a resource."""
        return tuple(result for result in self.results if result.residue is Residue.LEAKED)


@dataclass
class _Findings:
    """The verdicts of one attempt at a case, while it runs."""

    behaviour: Behaviour = Behaviour.PASS
    closure: Closure = Closure.NOT_JUDGED
    residue: Residue = Residue.NOT_JUDGED
    note: str = ""
    fault: CaseFailed | None = None
    error_code_verdict: Closure | None = None  # RIGHT_CODE or WRONG_CODE, if the testee refused something
    on_real_clock: bool = False
    is_timing_sensitive: bool = False
    was_unreachable: bool = False
    stall_ms: int = 0

    def result(self, case: Case, transport: str) -> CaseResult:
        fault = self.fault
        connection_survived = self.closure in (Closure.CLEAN, Closure.NOT_JUDGED)
        timed_out_or_errored = self.behaviour in (Behaviour.TIMEOUT, Behaviour.ERROR)
        return CaseResult(
            case,
            transport,
            behaviour=self.behaviour if connection_survived or timed_out_or_errored else Behaviour.FAIL,
            closure=self.error_code_verdict if connection_survived and self.error_code_verdict else self.closure,
            residue=self.residue,
            note=self.note,
            expected=fault.expected if fault else "",
            actual=fault.actual if fault else "",
            expected_frame=fault.expected_frame[:FRAME_BYTES_SHOWN] if fault else b"",
            actual_frame=fault.actual_frame[:FRAME_BYTES_SHOWN] if fault else b"",
        )


def run(
    testee: Testee,
    cases: Iterable[Case],
    on_result: Callable[[CaseResult], None] = lambda result: None,
    name: str = "",
) -> list[CaseResult]:
    """Run the cases of the testee's role, one after the other. Raises `Unreachable` if no case could connect.

    Once the testee was absent in two cases in a row, the remaining cases fail without being run. ``on_result`` is
    called after each case, and ``name`` is the testee's name in the results.
    """
    results: list[CaseResult] = []
    absences = 0
    for case in [case for case in cases if case.role is testee.role]:
        try:
            if absences >= 2:
                raise Unreachable("not run: the testee has stopped answering")
            result = run_case(testee, case)
            absences = absences + 1 if result.closure is Closure.HUNG and _is_gone(testee) else 0
        except Unreachable as reason:
            if all(earlier.case.needs_secret and earlier.left_out for earlier in results):  # none has connected
                raise
            result = replace(_Findings(Behaviour.TIMEOUT, note=str(reason)).result(case, testee.transport), attempts=0)
            absences += 1
        results.append(replace(result, testee=name))
        on_result(results[-1])
    return results


def _is_gone(testee: Testee) -> bool:
    """Return whether a drafter has stopped answering. A missing verifier shows when the next case awaits its HELLO."""
    try:
        if testee.role is Role.DRAFTER:
            reach(testee)
    except Unreachable:
        return True
    return False


def reach(testee: Testee) -> None:
    """Check that a drafter answers a HELLO at all.

    Raises `TransportError` if its secret or its encryption differs from the harness's, and otherwise `Unreachable`.
    """
    link = testee.connect()
    try:
        link.send(encode_frame(hello_message(testee.facts.parameters(epoch=1), serial=1)))
        if link.receive(testee.facts.deadline_ms) is None:
            raise Unreachable(f"no answer to HELLO in {testee.facts.deadline_ms} ms")
    except Unreachable:
        if isinstance(link, ClientLink) and "--secret-file" in (trouble := link.await_connect_error()):
            raise TransportError(trouble) from None
        raise
    finally:
        link.close()


def run_codec(codec: Codec, cases: Iterable[Case], transport: str = "none") -> list[CaseResult]:
    return [_run_without_connection(case, CodecHarness(codec), transport) for case in cases if case.role is Role.CODEC]


def run_joiner(joiner: Joiner, cases: Iterable[Case]) -> list[CaseResult]:
    """Run the cases for a host and for a guest."""
    return [
        _run_without_connection(case, JoinHarness(joiner, case.role), "none")
        for case in cases
        if case.role in JOIN_ROLES
    ]


def _run_without_connection(case: Case, harness: CaseHarness, transport: str) -> CaseResult:
    findings = _Findings()
    _run_script(case, harness, findings)
    return findings.result(case, transport)


def run_case(testee: Testee, case: Case) -> CaseResult:
    """Run a case on a new connection. Repeat it with longer intervals while its verdict is in doubt."""
    if case.needs_secret and not testee.facts.secret:
        unsupported = _Findings(Behaviour.UNSUPPORTED, note="the testee does not offer a secret")
        return unsupported.result(case, testee.transport)
    began_ns = time.monotonic_ns()
    attempts: list[CaseResult] = []
    for slowdown in SLOWDOWNS:
        try:
            findings = _attempt(testee, case, slowdown)
        except Unreachable:
            if attempts:
                break
            raise
        if attempts and findings.behaviour is Behaviour.SKIPPED:
            break
        attempts.append(findings.result(case, testee.transport))
        if not _in_doubt(attempts[-1], findings, slowdown):
            break
    first_attempt = attempts[0]
    last_attempt = attempts[-1]
    note = last_attempt.note or ("" if first_attempt.good else f"at the first attempt: {first_attempt.note}")
    return replace(
        last_attempt, note=note, attempts=len(attempts), duration_ms=(time.monotonic_ns() - began_ns) // NS_PER_MS
    )


def _in_doubt(result: CaseResult, findings: _Findings, slowdown: int) -> bool:
    """Return whether machine load may have decided the verdict. A stalled harness also makes a pass doubtful."""
    if not findings.on_real_clock:
        return False
    if findings.is_timing_sensitive:
        return findings.stall_ms > STALL_MS * slowdown or not result.good
    # Under TLS, a testee takes no frame until it has had the time for a handshake.
    was_late = findings.was_unreachable or result.behaviour is Behaviour.TIMEOUT or result.closure is Closure.HUNG
    return slowdown == SLOWDOWNS[0] and was_late


def _attempt(testee: Testee, case: Case, slowdown: int) -> _Findings:
    link = testee.connect()
    facts = testee.facts
    link.begin_case(facts.max_wait_ms + DEADLINES_PER_CASE * facts.deadline_ms)
    findings = _Findings(on_real_clock=link.clock.real)
    is_drafter = testee.role is Role.DRAFTER
    harness = DrafterHarness(link, facts, testee.another) if is_drafter else VerifierHarness(link, facts)
    harness.slowdown = slowdown
    if isinstance(harness, DrafterHarness):
        _run_drafter_case(harness, case, findings)
    else:
        _run_verifier_case(harness, case, findings)
    findings.is_timing_sensitive = harness.is_timing_sensitive
    findings.stall_ms = link.clock.stall_ns // NS_PER_MS
    return findings


def _run_script(case: Case, harness: CaseHarness, findings: _Findings) -> None:
    try:
        if case.without_taps and _compatibility(harness).reads_taps:
            raise Unsupported("drafting without taps (wire 2.1)")
        if case.final_norm and not _compatibility(harness).reads_final_norm:
            raise Unsupported("the tap behind the final norm (wire 2.2)")
        case.script(harness)
        findings.behaviour = harness.behaviour
        findings.note = harness.note
        findings.error_code_verdict = Closure.RIGHT_CODE if harness.refused else None
    except CaseFailed as fault:
        findings.error_code_verdict = Closure.WRONG_CODE if isinstance(fault, WrongCode) else None
        findings.behaviour = Behaviour.FAIL
        findings.fault = fault
        findings.note = str(fault)
    except TimedOut as fault:
        findings.behaviour = Behaviour.TIMEOUT
        findings.note = str(fault)
    except Skipped as reason:
        findings.behaviour = Behaviour.SKIPPED
        findings.note = str(reason)
    except Unsupported as reason:
        findings.behaviour = Behaviour.UNSUPPORTED
        findings.note = f"the testee does not offer {reason}"
    except Unreachable as reason:
        findings.was_unreachable = True
        findings.behaviour = Behaviour.FAIL
        findings.note = str(reason)
    except RemoteProtocolError as fault:
        findings.behaviour = Behaviour.FAIL
        findings.note = f"the testee's bytes: {fault}"
    except Exception as fault:  # a bug of the harness must not hide the other results
        findings.behaviour = Behaviour.ERROR
        findings.note = f"harness: {type(fault).__name__}: {fault}"


def _compatibility(harness: CaseHarness) -> Compatibility:
    """Return the testee's model identities: from the facts for a drafter, and from its HELLO for a verifier."""
    if isinstance(harness, VerifierHarness):
        return compatibility_of(harness.drafter.current_hello())
    assert isinstance(harness, DrafterHarness)
    return harness.facts.compatibility


def _run_drafter_case(harness: DrafterHarness, case: Case, findings: _Findings) -> None:
    try:
        _run_script(case, harness, findings)
        _check_drafter_after_case(harness, findings)
    finally:
        for link in (harness.link, *harness.extra_links):
            link.close()


def _check_drafter_after_case(harness: DrafterHarness, findings: _Findings) -> None:
    """Check that the drafter still answers, and that it holds nothing after all sessions have been closed."""
    try:
        if harness.handshake.accept is None:
            harness.connect()
        harness.probe.ping_barrier()
        findings.closure = Closure.CLEAN
        for slot in list(harness.slots):
            harness.close_slot(slot)
        harness.probe.ping_barrier()
        harness.probe.expect_no_resources()
        findings.residue = Residue.NONE
    except (TimedOut, Unreachable) as fault:
        findings.closure = Closure.HUNG
        findings.note = findings.note or str(fault)
    except CaseFailed as fault:
        answered_after_case = findings.closure is Closure.CLEAN
        findings.residue = Residue.LEAKED if answered_after_case and findings.fault is None else Residue.NOT_JUDGED
        findings.closure = findings.closure if answered_after_case else Closure.UNCLEAN
        findings.note = findings.note or str(fault)


def _run_verifier_case(harness: VerifierHarness, case: Case, findings: _Findings) -> None:
    try:
        _await_verifier_hello(harness)
        _run_script(case, harness, findings)
        _check_verifier_after_case(harness, findings)
    except TimedOut as fault:
        raise Unreachable(f"no HELLO from the verifier: {fault}") from None
    finally:
        harness.link.close()


def _await_verifier_hello(harness: VerifierHarness) -> None:
    """Wait for the verifier's HELLO. If it is still connected from an earlier case, simulate a restart first."""
    if getattr(harness.link, "peer", None) is None:
        harness.drafter.await_hello(HELLO_TIMEOUT_MS + harness.wire.extra_hello_wait_ms)
    else:
        harness.drafter.restart()


def _check_verifier_after_case(harness: VerifierHarness, findings: _Findings) -> None:
    """Check that the verifier still answers PING, and has leaked no reply buffer."""
    if findings.behaviour not in (Behaviour.PASS, Behaviour.PASS_NONSTRICT, Behaviour.INFO):
        return
    try:
        harness.expect_pong(nonce=31337)
        findings.closure = Closure.CLEAN
        leaks = harness.link.held()
        if leaks:
            findings.residue = Residue.LEAKED if any(leaks.values()) else Residue.NONE
            findings.note = f"held: {leaks}" if any(leaks.values()) else findings.note
    except AssertionError:
        findings.closure = Closure.NOT_JUDGED
    except (TimedOut, Unreachable) as fault:
        findings.closure = Closure.HUNG
        findings.note = findings.note or str(fault)
    except CaseFailed as fault:
        findings.closure = Closure.UNCLEAN
        findings.note = findings.note or str(fault)


def merged(testee: str, parts: Sequence[list[CaseResult]], unavailable: dict[str, str]) -> Report:
    """Merge the results of several runs into one report."""
    return Report(testee, tuple(result for part in parts for result in part), unavailable)
