"""Validates finished answers and tool calls against their schemas or Lark grammars, in a child process.

A pattern can backtrack, and nested unions can take exponential time. Neither can be interrupted inside a process, so
the child has a limit on processor time. It is separate from the child that compiles grammars, which may be busy for a
minute.
"""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from typing import TYPE_CHECKING

from dspark import system
from dspark.process.calls.child import serve
from dspark.process.calls.messages import CallReply
from dspark.process.calls.parent import ChildEndedError, ChildProcess
from dspark.process.health import progress
from dspark.sampling.schemas.gaps import SchemaCheck
from dspark.sampling.schemas.references import dotted
from dspark.sampling.schemas.validator_library import build_validator

if TYPE_CHECKING:
    from jsonschema_rs import Validator

CPU_SECONDS = 2.0
"""The processor time for one text. An answer of a megabyte takes milliseconds."""
_CACHED_VALIDATORS = 32


class SchemaValidator:
    """Owns the child, which starts at its first use. It gets one text at a time, so a crash fails only one request."""

    def __init__(self) -> None:
        self._child = ChildProcess("the process that validates answers", __name__)
        self._thread = ThreadPoolExecutor(1, "dspark-validation")

    def start_soon(self) -> None:
        """Start the child in the background, so that the end of an answer does not wait for that."""
        self._thread.submit(self._child.connect)

    async def find_violation(self, check: SchemaCheck, text: str, *, is_cut: bool = False) -> str | None:
        """Return why `text` cannot count as valid, or None. Raises ChildError.

        A text that `is_cut` by a token limit is validated only if it holds a whole value.
        """
        return await asyncio.get_running_loop().run_in_executor(self._thread, self._ask_child, check, text, is_cut)

    def _ask_child(self, check: SchemaCheck, text: str, is_cut: bool) -> str | None:
        # A frozen child never reaches its limit of processor time.
        timeout_s = max(progress.read_deadline_s(), progress.EXPECTED_TIME_FACTOR * CPU_SECONDS)
        try:
            reply = self._child.connect().call(
                "validate", check.document, check.is_lark, text, is_cut, CPU_SECONDS, timeout_s=timeout_s
            )
        except ChildEndedError as error:
            if error.exit_status == system.OUT_OF_TIME:
                return f"validating it takes more than {CPU_SECONDS:g} s"
            if error.exit_status in system.OUT_OF_STACK:
                return "it is nested too deeply to be validated"
            raise
        violation: str | None = reply.value
        return violation


@lru_cache(maxsize=_CACHED_VALIDATORS)
def _validator_of(document: str) -> Validator:
    return build_validator(json.loads(document))


def find_violation(document: str, text: str, is_cut: bool = False) -> str | None:
    """Do the work of `SchemaValidator.find_violation` in this process, and without a limit."""
    from jsonschema_rs import ValidationError

    try:
        # Special tokens may follow the value, if the request shows them.
        value, _ = json.JSONDecoder().raw_decode(text.lstrip())
    except (ValueError, RecursionError) as error:
        return None if is_cut else f"it cannot be read as JSON: {error}"
    if is_cut and type(value) in (int, float):  # more digits might have followed
        return None
    validator = _validator_of(document)
    try:
        validator.validate(value)
    except ValidationError as error:
        # The library's message would quote the value, and errors reach logs.
        place = dotted(tuple(error.instance_path)).removeprefix(".") or "the top level"
        return f"the value at {place} breaks the keyword `{error.kind.name}`"
    except ValueError as error:  # a string may hold half a surrogate pair
        return f"it cannot be validated: {error}"
    return None


def _find_lark_violation(grammar: str, text: str) -> str | None:
    from dspark.sampling.grammar import GrammarSpec
    from dspark.sampling.grammar_check import accepts

    is_valid = accepts(GrammarSpec("lark", grammar), 0, [text.encode(errors="surrogatepass")])
    return None if is_valid else "the grammar does not allow its input"


def _validate(_: bytes, document: str, is_lark: bool, text: str, is_cut: bool, cpu_s: float) -> CallReply:
    system.limit_cpu_time(cpu_s)
    try:
        return CallReply(_find_lark_violation(document, text) if is_lark else find_violation(document, text, is_cut))
    finally:
        system.limit_cpu_time(0)


if __name__ == "__main__":
    serve(lambda: {"validate": _validate})
