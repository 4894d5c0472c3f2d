"""Tests a codec of the wire protocol against the *golden vectors*, its known inputs and outputs.

An answer passes only if every expected key has exactly the expected value. Other keys are ignored. An unsupported
operation is no failure, and neither is a testee that exits with 127. After a few unanswered requests in a row the rest
is skipped, so that a dead testee does not stall the run.
"""

from collections.abc import Iterable, Iterator, Sequence
from copy import replace
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from .cases import PipeCase, load_cases
from .messages import Object
from .process import CodecPipeFailure, PipeProcess, TesteeError

UNANSWERED_IN_A_ROW_MAX: Final = 3
RETRY_TIMEOUT_FACTOR: Final = 4
"""A request that times out is retried with this much more time, since a busy machine may have caused the timeout."""
_MAX_VALUE_CHARS: Final = 160
"""The most characters of a value in a failure message."""
_UNSUPPORTED_DETAIL: Final = "the testee does not know the operation"


class Verdict(StrEnum):
    """The outcome of one case."""

    PASSED = "passed"
    FAILED = "failed"
    UNSUPPORTED = "unsupported"
    TIMEOUT = "timeout"
    CRASHED = "crashed"


_VERDICTS: Final = {
    CodecPipeFailure.TIMEOUT: Verdict.TIMEOUT,
    CodecPipeFailure.CRASH: Verdict.CRASHED,
    CodecPipeFailure.NONSENSE: Verdict.FAILED,
    CodecPipeFailure.UNSUPPORTED: Verdict.UNSUPPORTED,
}


@dataclass(frozen=True, slots=True)
class Judgement:
    """A case and its verdict. ``detail`` says what was wrong."""

    case: PipeCase
    verdict: Verdict
    detail: str = ""
    stderr: str = ""
    was_asked: bool = True
    """Whether the codec got the case, which it does not once it has failed for good."""

    def __str__(self) -> str:
        return "\n    stderr: ".join([self._headline(), *self.stderr.splitlines()])

    def _headline(self) -> str:
        text = f"{self.case.id} {self.verdict.value}"
        if self.verdict is Verdict.PASSED:
            return text
        bug_hint = f"; such a peer {self.case.hunts}" if self.case.hunts and self.verdict is Verdict.FAILED else ""
        return f"{text} ({self.case.requirement}): {self.detail}{bug_hint}"


def run_vectors(command: Sequence[str], directory: Path, timeout_s: float = 5.0) -> list[Judgement]:
    """Test the codec that ``command`` starts against every vector in ``directory``.

    Raises ``OSError`` if the command cannot be started, and ``ValueError`` for an unknown vector file.
    """
    return list(judge(command, load_cases(directory), timeout_s))


def judge(command: Sequence[str], cases: Iterable[PipeCase], timeout_s: float) -> Iterator[Judgement]:
    """Yield the verdict on each of ``cases`` as soon as it is known."""
    unanswered_in_a_row = 0
    fatal_judgement: Judgement | None = None
    with PipeProcess(command) as testee:
        for case in cases:
            if fatal_judgement is not None:
                yield Judgement(case, fatal_judgement.verdict, "not asked: " + fatal_judgement.detail, was_asked=False)
                continue
            judgement = _ask(testee, case, timeout_s)
            if judgement.verdict is Verdict.TIMEOUT and not unanswered_in_a_row:
                judgement = _ask(testee, case, RETRY_TIMEOUT_FACTOR * timeout_s)
            yield replace(judgement, stderr=testee.stderr())
            was_unanswered = judgement.verdict in (Verdict.TIMEOUT, Verdict.CRASHED)
            unanswered_in_a_row = unanswered_in_a_row + 1 if was_unanswered else 0
            exited_as_unsupported = judgement.verdict is Verdict.UNSUPPORTED and judgement.detail != _UNSUPPORTED_DETAIL
            if exited_as_unsupported or unanswered_in_a_row >= UNANSWERED_IN_A_ROW_MAX:
                fatal_judgement = judgement


def _ask(testee: PipeProcess, case: PipeCase, timeout_s: float) -> Judgement:
    try:
        answer = testee.ask(case.request, timeout_s)
    except TesteeError as error:
        return Judgement(case, _VERDICTS[error.failure], str(error))
    if answer.get("unsupported"):
        return Judgement(case, Verdict.UNSUPPORTED, _UNSUPPORTED_DETAIL)
    difference = differences(case.expected, answer)
    return Judgement(case, Verdict.FAILED if difference else Verdict.PASSED, difference)


def differences(expected: Object, answer: Object) -> str:
    """Describe the first expected key that ``answer`` gets wrong, or return an empty string."""
    for name, value in expected.items():
        if name not in answer or not _matches(value, answer[name]):
            got = _truncated_repr(answer[name]) if name in answer else _truncated_repr(answer)
            return f"{name} should be {_truncated_repr(value)}, the answer was {got}"
    return ""


def _matches(expected: Any, actual: Any) -> bool:
    """Compare values with their types, so that neither 1.0 nor true passes for 1."""
    if type(expected) is not type(actual):
        return False
    if isinstance(expected, dict):
        return expected.keys() <= actual.keys() and all(
            _matches(value, actual[name]) for name, value in expected.items()
        )
    if isinstance(expected, list):
        return len(expected) == len(actual) and all(map(_matches, expected, actual, strict=True))
    return bool(expected == actual)


def _truncated_repr(value: Any) -> str:
    text = ascii(value)
    return text if len(text) <= _MAX_VALUE_CHARS else text[:_MAX_VALUE_CHARS] + "..."
