"""Compiles each new grammar in a child process first, so that a client's grammar cannot crash or hang the server.

llguidance recurses over references without a limit, so a chain of some thousand rules or `$ref`s overflows its stack,
and other sources take minutes. Neither can be caught inside a process. The child has a smaller stack than any thread of
the server, and limits on processor time and memory. The server compiles only what has passed this *trial*.

The child runs this file, which therefore imports nothing that needs numpy.
"""

import threading
from collections.abc import Callable, Sequence
from dataclasses import astuple
from functools import partial
from typing import Any

from llguidance import GrammarFormat, LLMatcher, LLParserLimits, LLTokenizer, TokenizerWrapper, grammar_from

from dspark import system
from dspark.process.calls.child import Handler, serve
from dspark.process.calls.messages import CallReply
from dspark.process.calls.parent import ChildConnection, ChildEndedError, ChildProcess
from dspark.process.health import progress
from dspark.sampling.schemas.gaps import SchemaGaps
from dspark.sampling.schemas.rules import schema_rules
from dspark.sampling.schemas.source import Schema, SchemaError
from dspark.sampling.schemas.writer import MAX_PROPERTIES

CPU_SECONDS = 2.0
# Each tool is a schema, so the limits grow with their number, by the factor that `limit_factor` returns.
_BASE_MEMORY_BYTES = 192 * 2**20
_MEMORY_BYTES_PER_FACTOR = 32 * 2**20
_SCHEMAS_PER_FACTOR = 200
_MAX_LIMIT_FACTOR = 32
"""The factor for 6,400 tools, at which llguidance runs out of 16-bit symbol ids."""
_RAW_STRINGS_TIME_FACTOR = 3
"""The factor on the time limit for XML and Gemma's notation, where string keywords are compiled up to three times."""
_STACK_BYTES = 1 << 20
_TRIAL_TOKEN_COUNT = 8
"""The number of tokens that the child generates with a new grammar, to see whether the parser's limits hold."""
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


class GuidanceVocabulary:
    """The vocabulary in llguidance's interface. `pieces` has each token's bytes, and is empty for special tokens."""

    bos_token_id = None

    def __init__(self, pieces: Sequence[bytes], eos: int) -> None:
        self.pieces = pieces
        self.eos_token_id = eos
        self.special_token_ids = [i for i, piece in enumerate(pieces) if not piece]
        self.tokens = [piece or b"<special_%d>" % i for i, piece in enumerate(pieces)]
        self._byte_ids = {piece[0]: i for i, piece in enumerate(pieces) if len(piece) == 1}

    def __call__(self, text: bytes) -> list[int]:
        """Tokenize the text with one token for each byte."""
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


def allowed_memory_bytes(schemas: Sequence[Schema]) -> int:
    """Return the memory in which a grammar with these schemas must compile."""
    return _BASE_MEMORY_BYTES + _MEMORY_BYTES_PER_FACTOR * limit_factor(schemas)


def new_matcher(tokenizer: LLTokenizer, definition: str, has_schemas: bool) -> LLMatcher:
    """Build llguidance's matcher for a translated grammar. A grammar that `has_schemas` gets wider parser limits."""
    return LLMatcher(tokenizer, definition, log_level=0, limits=_WIDE_LIMITS if has_schemas else _LIMITS)


def translate_grammar(kind: GrammarFormat, source: str, schemas: Sequence[Schema]) -> tuple[str, SchemaGaps]:
    """Translate a grammar and its schemas into the definition for `new_matcher`. Raises ValueError.

    The second result lists the schemas' keywords that the definition does not enforce.
    """
    rules, gaps = schema_rules(schemas)
    return grammar_from(kind, f"{source}\n{rules}" if schemas else source), gaps


class GrammarTrial:
    """Runs trials in a child process, and starts a new child when that has died. Not thread-safe."""

    def __init__(self, vocabulary: GuidanceVocabulary) -> None:
        self._vocabulary = vocabulary
        self._child = ChildProcess(
            "the process that compiles grammars", __name__, expected_errors=[SchemaError, ValueError]
        )
        self._connection: ChildConnection | None = None
        """The connection to the child that has been sent the vocabulary."""

    def translate_grammar(
        self,
        kind: GrammarFormat,
        source: str,
        schemas: Sequence[Schema],
        while_waiting: Callable[[], None] = lambda: None,
    ) -> tuple[str, SchemaGaps]:
        """Run the function `translate_grammar` in the child. Raises ValueError, also if the source cannot be compiled.

        Raises ChildError if the child fails for another reason. An error of `while_waiting` cancels the child's work.
        """
        cpu_s = allowed_cpu_seconds(schemas)
        # A frozen child never reaches its limit of processor time.
        timeout_s = max(progress.read_deadline_s(), progress.EXPECTED_TIME_FACTOR * cpu_s)
        connection = self._child.connect()
        if connection is not self._connection:
            pieces = [piece.hex() for piece in self._vocabulary.pieces]
            connection.call("set_vocabulary", pieces, self._vocabulary.eos_token_id, timeout_s=timeout_s)
            self._connection = connection
        memory_bytes = allowed_memory_bytes(schemas)
        arguments = (kind, source, list(map(astuple, schemas)), cpu_s, memory_bytes)
        try:
            reply = connection.call("translate", *arguments, timeout_s=timeout_s, while_waiting=while_waiting)
        except ChildEndedError as error:
            if error.exit_status == system.OUT_OF_TIME:
                raise ValueError(f"it takes more than {cpu_s:g} s to compile: make it smaller") from None
            if error.exit_status in system.OUT_OF_STACK:  # llguidance aborts in the same way if an allocation fails
                raise ValueError(
                    f"its references are nested too deeply, or it takes more than {memory_bytes >> 20} MiB to compile: "
                    "flatten it, or make it smaller"
                ) from None
            raise
        except ValueError:
            raise
        except BaseException:
            connection.close()  # it may still be compiling
            raise
        definition, gaps = reply.value
        return definition, SchemaGaps.from_fields(gaps)


def _try_generating(build_matcher: Callable[[], LLMatcher]) -> None:
    """Sample the start of two texts: one from the lowest allowed token ids, and one from the highest.

    Raises ValueError only if both fail, since one such text may be atypical. Reaching a parser's limit takes tenths of
    a second, which the engine would otherwise spend on each request with this grammar.
    """
    for takes_lowest_id in (True, False):
        matcher = build_matcher()
        matcher.compute_bitmask()
        if "u16::MAX" in matcher.get_error():
            raise ValueError("it has more than 65,000 rules and words, which the parser cannot number: make it smaller")
        if matcher.is_error():
            raise ValueError(matcher.get_error())
        for _ in range(_TRIAL_TOKEN_COUNT):
            allowed_bits = int.from_bytes(matcher.compute_bitmask(), "little")
            lowest_bit = allowed_bits & -allowed_bits
            token = (lowest_bit if takes_lowest_id else allowed_bits).bit_length() - 1
            if matcher.is_stopped() or not matcher.consume_token(token):
                break
        if not matcher.is_error():
            return
    raise ValueError(f"its texts exceed the parser's limits; simplify it: {matcher.get_error()}")


class _Compiler:
    """The functions of the child."""

    def set_vocabulary(self, _: bytes, hex_pieces: list[str], eos: int) -> CallReply:
        self._tokenizer = LLTokenizer(TokenizerWrapper(GuidanceVocabulary(list(map(bytes.fromhex, hex_pieces)), eos)))
        return CallReply()

    def translate(
        self, _: bytes, kind: GrammarFormat, source: str, schemas: list[Any], cpu_s: float, memory_bytes: int
    ) -> CallReply:
        system.limit_memory_growth(memory_bytes)
        system.limit_cpu_time(cpu_s)
        try:
            definition, gaps = translate_grammar(kind, source, [Schema.from_fields(fields) for fields in schemas])
            _try_generating(partial(new_matcher, self._tokenizer, definition, bool(schemas)))
        except OverflowError as error:
            raise ValueError(str(error)) from None
        except MemoryError:
            raise ValueError(f"it takes more than {memory_bytes >> 20} MiB to compile: make it smaller") from None
        except RecursionError:
            raise ValueError("it is nested too deeply: flatten it") from None
        finally:
            system.limit_cpu_time(0)
        return CallReply([definition, astuple(gaps)])


if __name__ == "__main__":
    threading.stack_size(_STACK_BYTES)  # it applies to the thread of the background functions
    compiler = _Compiler()
    handlers: dict[str, Handler] = {"set_vocabulary": compiler.set_vocabulary, "translate": compiler.translate}
    serve(lambda: handlers, background_functions=["translate"])
