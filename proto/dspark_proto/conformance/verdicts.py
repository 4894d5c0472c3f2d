"""Defines the result of a conformance case, and the exceptions with which a case's script reports it.

A result has three verdicts: how the testee behaved, the state of the connection afterwards, and what the testee leaked.
`runner` turns the exceptions into a `CaseResult`.
"""

from dataclasses import dataclass
from enum import StrEnum

from .record import Case, Level


class Behaviour(StrEnum):
    """What the testee did.

    - PASS_NONSTRICT: the requirement holds, but a related SHOULD does not.
    - INFO: the requirement holds, and the note says which of the permitted behaviours the testee chose.
    - SKIPPED: the case needs a longer wait than the run allows.
    """

    PASS = "PASS"
    PASS_NONSTRICT = "PASS_NONSTRICT"
    INFO = "INFO"
    UNSUPPORTED = "UNSUPPORTED"
    SKIPPED = "SKIPPED"
    FAIL = "FAIL"
    ERROR = "ERROR"
    TIMEOUT = "TIMEOUT"


class Closure(StrEnum):
    """The state of the connection after the case.

    - RIGHT_CODE: it is clean, and the testee refused the invalid input with the error code that the spec names.
    - WRONG_CODE: the testee refused it with another code, which breaks the requirement.
    """

    CLEAN = "clean"
    RIGHT_CODE = "right code"
    WRONG_CODE = "wrong code"
    UNCLEAN = "unclean"
    HUNG = "hung"
    NOT_JUDGED = "not judged"


class Residue(StrEnum):
    """What the testee still held after every session had been closed."""

    NONE = "none"
    LEAKED = "leaked"
    NOT_JUDGED = "not judged"


class CaseFailed(Exception):
    """The testee broke the requirement. ``expected`` and ``actual`` are text, and the frames go into a hex diff."""

    def __init__(self, expected: str, actual: str, expected_frame: bytes = b"", actual_frame: bytes = b"") -> None:
        super().__init__(f"expected {expected}; got {actual}")
        self.expected = expected
        self.actual = actual
        self.expected_frame = expected_frame
        self.actual_frame = actual_frame


class WrongCode(CaseFailed):
    """The testee refused invalid input, as it must, but with the wrong error code."""


class TimedOut(Exception):
    """The testee did not do the expected thing before the deadline."""


class Unsupported(Exception):
    """The testee lacks an optional feature that the case needs, which is no fault."""


class Skipped(Exception):
    """The case needs a longer wait than the run allows."""


class Unreachable(Exception):
    """There is no connection to the testee."""


class CaseHarness:
    """The base of the harnesses through which cases drive a testee. It records findings other than pass and fail."""

    behaviour = Behaviour.PASS
    note = ""
    refused = False  # true once the testee has refused something with the right error code
    slowdown = 1  # the factor that `stretch_ms` applies
    is_timing_sensitive = False

    def stretch_ms(self, ms: int) -> int:
        """Scale an interval that a busy machine may miss. The runner repeats a failed case with longer intervals."""
        self.is_timing_sensitive = True
        return ms * self.slowdown

    def note_broken_should(self, note: str) -> None:
        """Record that the testee breaks a SHOULD, without failing the case."""
        self.behaviour = Behaviour.PASS_NONSTRICT
        self.note = note

    def note_choice(self, note: str) -> None:
        """Record which of several permitted behaviours the testee chose."""
        if self.behaviour is Behaviour.PASS:
            self.behaviour = Behaviour.INFO
            self.note = note


@dataclass(frozen=True)
class CaseResult:
    """The result of one case on one transport. Frames are cut to 1 KiB, and ``testee`` is the peer's name."""

    case: Case
    transport: str
    behaviour: Behaviour
    closure: Closure
    residue: Residue
    note: str = ""
    expected: str = ""
    actual: str = ""
    expected_frame: bytes = b""
    actual_frame: bytes = b""
    testee: str = ""
    duration_ms: int = 0
    attempts: int = 1

    @property
    def left_out(self) -> bool:
        """Whether the case was skipped or unsupported, and so says nothing about the testee."""
        return self.behaviour in (Behaviour.UNSUPPORTED, Behaviour.SKIPPED)

    @property
    def good(self) -> bool:
        """Whether the testee neither failed nor leaked."""
        return not self.failed and self.residue is not Residue.LEAKED

    @property
    def failed(self) -> bool:
        """Whether the behaviour or the closure broke the requirement."""
        bad_behaviour = self.behaviour in (Behaviour.FAIL, Behaviour.ERROR, Behaviour.TIMEOUT)
        return bad_behaviour or self.closure in (Closure.WRONG_CODE, Closure.UNCLEAN, Closure.HUNG)

    @property
    def must_failed(self) -> bool:
        """Whether a MUST is broken."""
        return self.failed and self.case.level is Level.MUST
