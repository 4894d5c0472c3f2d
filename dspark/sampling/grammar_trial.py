"""Translates the schemas of each new grammar in a child process, and compiles it there first.

llguidance recurses over references without a limit, so a chain of some thousand rules or `$ref`s overflows its stack,
and other sources take minutes. Neither can be caught inside a process. The child has a smaller stack than any thread of
the server, and a limit of processor time: the server compiles only what the child has survived.

The child runs this file, which therefore imports nothing that needs numpy. It ends when its input is closed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import astuple
from pathlib import Path

from llguidance import GrammarFormat, LLMatcher, LLParserLimits, LLTokenizer, TokenizerWrapper, grammar_from

import dspark_proto
from dspark import system
from dspark.process import progress
from dspark.sampling.schemas.rules import schema_rules
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.writer import MAX_PROPERTIES

CPU_SECONDS = 2.0
_SCHEMAS_PER_FACTOR = 200
_MAX_LIMIT_FACTOR = 32
"""The factor for 6,400 tools, at which llguidance runs out of 16-bit symbol ids."""
_RAW_STRINGS_TIME_FACTOR = 3
"""The factor on the time for notations without escapes, whose string keywords are each compiled up to three times."""
_STACK_BYTES = 1 << 20
_WALKED_TOKENS = 8
_LIMITS = LLParserLimits(verbose_errors=False)
_WIDE_LIMITS = LLParserLimits(
    verbose_errors=False,
    max_items_in_row=16 * MAX_PROPERTIES,
    step_max_items=400 * MAX_PROPERTIES,
    initial_lexer_fuel=10_000_000,
    step_lexer_fuel=2_000_000,
    max_grammar_size=4_000_000,
)
"""The limits for rules from schemas. The defaults fail in mid-text if an object's next key may be any of thousands."""


class Vocabulary:
    """Tokens as llguidance reads them. Those whose piece is empty match no text of a grammar."""

    bos_token_id = None

    def __init__(self, pieces: Sequence[bytes], eos: int) -> None:
        self.pieces = pieces
        self.eos_token_id = eos
        self.special_token_ids = [i for i, piece in enumerate(pieces) if not piece]
        self.tokens = [piece or b"<special_%d>" % i for i, piece in enumerate(pieces)]
        self._byte_ids = {piece[0]: i for i, piece in enumerate(pieces) if len(piece) == 1}

    def __call__(self, text: bytes) -> list[int]:
        """Ids of the text, byte by byte."""
        return [self._byte_ids[byte] for byte in text if byte in self._byte_ids]


def limit_factor(schemas: Sequence[Schema]) -> int:
    """Return the factor on a grammar's limits of size and time, so that they do not limit the number of tools."""
    return min(1 + len(schemas) // _SCHEMAS_PER_FACTOR, _MAX_LIMIT_FACTOR)


def allowed_cpu_seconds(schemas: Sequence[Schema]) -> float:
    """Return the processor time in which a grammar with these schemas must compile."""
    factor = limit_factor(schemas)
    if any(schema.notation not in ("json", "python") for schema in schemas):
        factor = min(factor * _RAW_STRINGS_TIME_FACTOR, _MAX_LIMIT_FACTOR)
    return CPU_SECONDS * factor


def new_matcher(tokenizer: LLTokenizer, definition: str, has_schemas: bool) -> LLMatcher:
    return LLMatcher(tokenizer, definition, log_level=0, limits=_WIDE_LIMITS if has_schemas else _LIMITS)


def translated(kind: GrammarFormat, source: str, schemas: Sequence[Schema]) -> tuple[str, list[str]]:
    """The source as `new_matcher` takes it, and the keywords that it does not enforce. Raises ValueError."""
    rules, unenforced = schema_rules(schemas)
    return grammar_from(kind, f"{source}\n{rules}" if schemas else source), unenforced


class GrammarTrial:
    """Owns the child, and starts another when it has died. Not thread-safe."""

    def __init__(self, vocabulary: Vocabulary) -> None:
        self._greeting = json.dumps([[piece.hex() for piece in vocabulary.pieces], vocabulary.eos_token_id]) + "\n"
        self._child: subprocess.Popen[str] | None = None

    def translated(self, kind: GrammarFormat, source: str, schemas: Sequence[Schema]) -> tuple[str, list[str]]:
        """Run the function `translated` in the child. Raises ValueError, also if the source cannot be compiled."""
        seconds = allowed_cpu_seconds(schemas)
        question = json.dumps([kind, source, list(map(astuple, schemas)), seconds]) + "\n"
        child = self._child
        if child is None or child.poll() is not None:
            # The child must find these very packages, however the server found them.
            package_roots = (Path(__file__).parents[2], Path(dspark_proto.__file__).parents[1])
            roots = filter(None, [*map(str, package_roots), os.environ.get("PYTHONPATH")])
            # Ctrl-C in the server's terminal is not meant for it.
            child = self._child = system.Subprocess(
                [sys.executable, "-P", __file__],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=os.environ | {"PYTHONPATH": os.pathsep.join(roots)},
            )
            self._end_child = weakref.finalize(self, _end, child)
            question = self._greeting + question
        if not (answer := _ask(child, question, seconds)):
            self._end_child()
            if child.returncode == system.OUT_OF_TIME:
                raise ValueError(f"it takes more than {seconds:g} s to compile: make it smaller")
            if child.returncode in system.OUT_OF_STACK:
                raise ValueError("its references are nested too deeply: flatten it")
            raise RuntimeError(f"the process that compiles grammars ended with {child.returncode}")
        definition, unenforced, error = json.loads(answer)
        if error:
            raise ValueError(error)
        return definition, unenforced


def _ask(child: subprocess.Popen[str], question: str, cpu_seconds: float) -> str:
    """Return the child's answer, or "" if it ends. A frozen child never reaches its limit, so it is killed."""
    assert child.stdin is not None
    assert child.stdout is not None
    watchdog = progress.Watchdog("the process that compiles grammars", lambda error: child.kill())
    with watchdog.watching(progress.read_deadline_s()), watchdog.expecting(cpu_seconds):
        with suppress(OSError):
            child.stdin.write(question)
            child.stdin.flush()
        return child.stdout.readline()


def _end(child: subprocess.Popen[str]) -> None:
    with suppress(OSError), child:  # leaving it closes the pipes and waits
        child.kill()


def _walk(first: LLMatcher) -> None:
    """Sample the start of two texts: one from the lowest allowed token ids, and one from the highest.

    Raises ValueError if both exceed the parser's limits, since one such text may be an exception. Reaching a limit
    takes tenths of a second, which the engine would otherwise spend on each of a request's `n` completions.
    """
    first.compute_bitmask()
    if "u16::MAX" in first.get_error():
        raise ValueError("it has more than 65,000 rules and words, which the parser cannot number: make it smaller")
    for lowest in (True, False):
        matcher = first.deep_copy()
        for _ in range(_WALKED_TOKENS):
            allowed = int.from_bytes(matcher.compute_bitmask(), "little")
            token = (allowed & -allowed if lowest else allowed).bit_length() - 1
            if matcher.is_stopped() or not matcher.consume_token(token):
                break
        if "too many" not in matcher.get_error().lower():
            return
    raise ValueError(f"its texts exceed the parser's limits; simplify it: {matcher.get_error()}")


def _answer_all() -> None:
    pieces, eos = json.loads(sys.stdin.readline())
    tokenizer = LLTokenizer(TokenizerWrapper(Vocabulary(list(map(bytes.fromhex, pieces)), eos)))
    for line in sys.stdin:
        kind, source, schemas, seconds = json.loads(line)
        system.limit_cpu_time(seconds)
        try:
            definition, unenforced = translated(kind, source, [Schema.from_fields(one) for one in schemas])
            _walk(new_matcher(tokenizer, definition, bool(schemas)))
            answer = [definition, unenforced, None]
        except (ValueError, OverflowError) as error:
            answer = [None, None, str(error)]
        except RecursionError:
            answer = [None, None, "it is nested too deeply: flatten it"]
        system.limit_cpu_time(0)
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    system.disable_crash_reports()
    threading.stack_size(_STACK_BYTES)
    threading.Thread(target=_answer_all).start()
