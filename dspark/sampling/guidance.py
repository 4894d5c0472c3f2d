"""Implements `GrammarState` with llguidance, for JSON schemas, regular expressions, choices and context-free grammars.

llguidance has a mutable matcher, but speculative decoding needs immutable states, since drafts may be rejected. So all
states of one generated sequence share a `_Cursor`, which rolls the matcher back and forth to the state whose mask is
needed. The initial state has no cursor, so any number of sequences can start from it.

Each new grammar is first tried in a child process (`GrammarTrial`), because it could crash or hang llguidance.

Requests share only a `GrammarDefinition`. Each request gets its own matcher from it, because all copies of a matcher
share one lexer, with its lock, its limits and its first error.
"""

import json
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import metadata
from typing import Protocol

import numpy as np
from llguidance import GrammarFormat, LLMatcher, LLTokenizer, TokenizerWrapper
from msgspec import Struct

from dspark.sampling.grammar import CompiledGrammar, GrammarError, GrammarSpec, GrammarState
from dspark.sampling.grammar_trial import GrammarTrial, GuidanceVocabulary, limit_factor, new_matcher
from dspark.sampling.mask_time import MaskTime
from dspark.sampling.row import Mask
from dspark.sampling.schemas.gaps import SchemaGaps
from dspark.sampling.schemas.source import Schema, SchemaError

LONGEST_SOURCE = 1024 * 1024
_CACHED_GRAMMARS = 32
_MAX_MESSAGE_CHARS = 400
_MIN_BUILD_AHEAD_S = 0.005
_MAX_BUILD_AHEAD_S = 1.0
"""The range of build times for which a grammar's next matcher is built in advance. Below it, no client would notice the
wait. Above it, a matcher that is never used would waste too much time."""
_MATCHER_BUILDER = ThreadPoolExecutor(1, "dspark-matchers")
_CAN_ROLL_BACK = tuple(map(int, metadata.version("llguidance").split(".")[:2])) >= (1, 9)
"""Whether llguidance's rollback is safe. In 1.7, which vLLM requires, it can give a wrong mask, and is not used."""


class GrammarTokenizer(Protocol):
    """The part of a tokenizer that grammars need."""

    eos_ids: tuple[int, ...]

    def encode(self, text: str) -> list[int]: ...

    def decode_bytes(self, ids: Sequence[int], /) -> bytes: ...


class GrammarCompiler:
    """Compiles and caches grammars for one target model with `vocab` tokens. Any thread may use it."""

    def __init__(self, tokenizer: GrammarTokenizer, vocab: int) -> None:
        if not tokenizer.eos_ids:
            raise GrammarError("this model has no token that ends a text: set eos_token_id in its config.json")
        self._end_mask = np.zeros(vocab, np.bool_)
        self._end_mask[list(tokenizer.eos_ids)] = True
        self._end_mask.flags.writeable = False
        self._vocabulary = _TargetVocabulary(tokenizer, vocab)
        self._tokenizer = LLTokenizer(TokenizerWrapper(self._vocabulary))
        self._idle_trials: list[GrammarTrial] = []
        """The child processes that are not in use. A thread takes one for the time of a compilation."""
        self._results: dict[GrammarSpec, GrammarDefinition | GrammarError] = {}
        """Each grammar's definition, or why it was refused. The least recently used grammar comes first."""
        self._lock = threading.Lock()

    def cached(self, spec: GrammarSpec) -> GrammarDefinition | None:
        """Return the cached definition, or raise the cached GrammarError. It is quick, and safe from any thread."""
        with self._lock:
            if (result := self._results.pop(spec, None)) is not None:
                self._results[spec] = result
        if isinstance(result, GrammarError):
            raise GrammarError(result.reason, result.schema_name)
        return result

    def compile(self, spec: GrammarSpec, while_waiting: Callable[[], None] = lambda: None) -> CompiledGrammar:
        """Compile a grammar, and return one request's state before its first token. Raises GrammarError.

        `while_waiting` is called during a long compilation, and can end it by raising an error.
        """
        max_chars = LONGEST_SOURCE * limit_factor(spec.schemas)
        if (source_chars := len(spec.source) + sum(len(schema.source) for schema in spec.schemas)) > max_chars:
            raise GrammarError(f"it has {source_chars} characters: at most {max_chars} are compiled")
        if (definition := self.cached(spec)) is not None:
            return definition.start_request()
        try:
            initial_state = self._compile(spec, while_waiting)
        except GrammarError as error:
            # The cache gets a copy, because a raised error keeps its frames alive.
            self._cache_result(spec, GrammarError(error.reason, error.schema_name))
            raise
        self._cache_result(spec, initial_state.definition)
        return initial_state

    def _cache_result(self, spec: GrammarSpec, result: GrammarDefinition | GrammarError) -> None:
        with self._lock:
            self._results[spec] = result
            # A grammar with many tools counts as several.
            while len(self._results) > 1 and sum(limit_factor(key.schemas) for key in self._results) > _CACHED_GRAMMARS:
                del self._results[next(iter(self._results))]

    def _compile(self, spec: GrammarSpec, while_waiting: Callable[[], None]) -> _InitialState:
        with self._lock:
            trial = self._idle_trials.pop() if self._idle_trials else GrammarTrial(self._vocabulary)
        try:
            kind, source, schemas = source_of(spec)
            text, gaps = trial.translate_grammar(kind, source, schemas, while_waiting)
        except RecursionError:
            raise GrammarError("it is nested too deeply") from None
        except SchemaError as error:
            raise GrammarError(_shorten_message(error.reason), error.schema_name) from None
        except ValueError as error:
            raise GrammarError(_shorten_message(str(error))) from None
        finally:
            with self._lock:
                self._idle_trials.append(trial)
        started_s = time.thread_time()
        matcher = new_matcher(self._tokenizer, text, bool(schemas))
        build_s = time.thread_time() - started_s
        first_mask = _compute_mask(matcher, self._tokenizer, self._end_mask)
        first_mask.flags.writeable = False
        definition = GrammarDefinition(self._tokenizer, text, bool(schemas), first_mask, self._end_mask, gaps, build_s)
        return _InitialState(definition, matcher)


def source_of(spec: GrammarSpec) -> tuple[GrammarFormat, str, tuple[Schema, ...]]:
    """Convert a request's grammar to llguidance's format name, its source, and the schemas that it refers to."""
    if spec.kind == "json_schema":
        return "lark", "start: schema_0", (Schema("", spec.source, whitespace=spec.whitespace),)
    if spec.kind == "choice":
        choices = json.loads(spec.source)
        if not (isinstance(choices, list) and choices and all(isinstance(choice, str) for choice in choices)):
            raise GrammarError("give a list of one or more strings")
        # All choices form one lexeme, because thousands of separate rules would exceed the parser's limits.
        return "lark", "start: CHOICE\nCHOICE: " + " | ".join(map(json.dumps, choices)), ()
    source = spec.source if spec.kind == "regex" else spec.source.removeprefix("\ufeff").replace("\r\n", "\n")
    return spec.kind, source, spec.schemas


def _shorten_message(message: str) -> str:
    """Return llguidance's message in one short line. It may quote the whole source, before or after the reason."""
    message = message.replace("<non-verbose/>", "").replace("NoExtensionBias", "no text matches it")
    line = " ".join(message.split())
    half = _MAX_MESSAGE_CHARS // 2
    return line if len(line) <= _MAX_MESSAGE_CHARS else f"{line[:half]} ... {line[-half:]}"


class _TargetVocabulary(GuidanceVocabulary):
    """A vocabulary that tokenizes the text which a grammar forces just as the target's tokenizer would."""

    def __init__(self, tokenizer: GrammarTokenizer, vocab: int) -> None:
        eos_ids = tokenizer.eos_ids
        super().__init__([b"" if i in eos_ids else tokenizer.decode_bytes((i,)) for i in range(vocab)], eos_ids[0])
        self._tokenizer = tokenizer
        self._line_break_token_count = len(tokenizer.encode("\n"))

    def __call__(self, text: bytes) -> list[int]:
        """Return the token ids of exactly these bytes, which a grammar forces in the middle of a text."""
        # SentencePiece puts a space before a text, but none after a line break. So try again behind a line break.
        for prefix, prefix_token_count in (("", 0), ("\n", self._line_break_token_count)):
            ids = self._tokenizer.encode(prefix + text.decode())[prefix_token_count:]
            if b"".join(self.pieces[i] for i in ids if i < len(self.pieces)) == text:
                return ids
        # The text spells a control token, or the tokenizer normalises it.
        return super().__call__(text)


class _NextMatcher:
    """A matcher that is built in advance for a grammar's next request. For 200 tools, building outlasts the prefill."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._future: Future[LLMatcher] | None = None

    def take(self, build: Callable[[], LLMatcher]) -> LLMatcher:
        """Return a matcher that no other caller gets, and begin to build the next."""
        with self._lock:
            future = self._future
            self._future = _MATCHER_BUILDER.submit(build)
        return build() if future is None or future.cancel() else future.result()


@dataclass(frozen=True, slots=True, eq=False)
class GrammarDefinition:
    """What all requests with one grammar share.

    Fields:
        text: the grammar as llguidance takes it.
        first_mask: the tokens that may begin a text.
        end_mask: the tokens that end a text.
        build_s: the processor time that building a matcher takes.
    """

    tokenizer: LLTokenizer
    text: str
    has_schemas: bool
    first_mask: Mask
    end_mask: Mask
    gaps: SchemaGaps
    build_s: float
    _next_matcher: _NextMatcher = field(default_factory=_NextMatcher, init=False)

    def build_matcher(self) -> LLMatcher:
        """Build a matcher that shares no lexer with any other matcher."""
        return new_matcher(self.tokenizer, self.text, self.has_schemas)

    def start_request(self) -> CompiledGrammar:
        """Return one request's state before its first token. This may take `build_s`, without holding the GIL."""
        if _MIN_BUILD_AHEAD_S <= self.build_s <= _MAX_BUILD_AHEAD_S:
            return _InitialState(self, self._next_matcher.take(self.build_matcher))
        return _InitialState(self, self.build_matcher())


def _compute_mask(matcher: LLMatcher, tokenizer: LLTokenizer, end_mask: Mask) -> Mask:
    """Return the tokens that the matcher allows next. Raises GrammarError."""
    bits = np.frombuffer(matcher.compute_bitmask(), np.uint8)
    if matcher.is_error():
        raise GrammarError(_shorten_message(matcher.get_error()))
    mask = np.unpackbits(bits, count=end_mask.size, bitorder="little").view(np.bool_)
    if mask[tokenizer.eos_token]:  # llguidance knows only one of the tokens that end a text
        mask |= end_mask
    return mask


class _InitialState:
    """One request's state before its first token. Each of its choices copies `matcher`, and all share `time`."""

    def __init__(self, definition: GrammarDefinition, matcher: LLMatcher) -> None:
        self.definition = definition
        self.matcher = matcher
        self.gaps = definition.gaps
        self.time = MaskTime()

    @property
    def costly(self) -> bool:
        return self.time.costly

    def prepare(self) -> bool:
        return True

    def allowed(self) -> Mask:
        return self.definition.first_mask

    def after(self, token: int) -> GrammarState:
        return _State(_Cursor(self), _NO_TOKENS, self.allowed()).after(token)


class _Path(Struct, frozen=True, eq=False):
    """The tokens of a state, as a list that is linked backwards."""

    before: _Path | None
    token: int
    length: int


_NO_TOKENS = _Path(None, 0, 0)


class _Cursor:
    """The matcher of one text, and the tokens that it has consumed."""

    def __init__(self, initial_state: _InitialState) -> None:
        self.initial_state = initial_state
        self._start_from(initial_state.matcher)

    def _start_from(self, fresh_matcher: LLMatcher) -> None:
        self._fresh_matcher = fresh_matcher
        self._matcher = fresh_matcher.deep_copy()
        self._consumed_path = _NO_TOKENS

    def mask_at(self, path: _Path) -> Mask:
        """Return the mask after `path`. Raises GrammarError only if a new matcher fails there too.

        A matcher also spends its limits on earlier masks and on rejected drafts, and neither may end the text.
        """
        if not self._matcher.is_error():
            with suppress(GrammarError):
                return self._move_to(path)
        self._start_from(self.initial_state.definition.build_matcher())
        try:
            return self._move_to(path)
        except GrammarError as error:
            raise GrammarError(f"the grammar cannot go on after {path.length} tokens; simplify it: {error}") from None

    def _move_to(self, path: _Path) -> Mask:
        rollback_count, tokens = _path_difference(self._consumed_path, path)
        if rollback_count and not (_CAN_ROLL_BACK and self._matcher.rollback(rollback_count)):
            self._start_from(self._fresh_matcher)
            _, tokens = _path_difference(_NO_TOKENS, path)
        for token in tokens:  # one by one, since each call holds the GIL
            self._matcher.consume_token(token)
        self._consumed_path = path
        definition = self.initial_state.definition
        return _compute_mask(self._matcher, definition.tokenizer, definition.end_mask)


def _path_difference(start: _Path, end: _Path) -> tuple[int, list[int]]:
    """Return how many tokens to roll back, and which to add, to get from `start` to `end`."""
    rollback_count = 0
    tokens = []
    while start is not end:
        if start.length > end.length:
            start = start.before or _NO_TOKENS
            rollback_count += 1
        else:
            tokens.append(end.token)
            end = end.before or _NO_TOKENS
    return rollback_count, tokens[::-1]


class _State:
    """A grammar state that caches its successors, so a mask is computed once, whether drafts or commits lead there."""

    __slots__ = ("_cursor", "_following", "_job", "_mask", "_path")

    def __init__(self, cursor: _Cursor, path: _Path, mask: Mask | None = None) -> None:
        self._cursor = cursor
        self._path = path
        self._mask: Mask | str | None = mask
        self._following: dict[int, _State] = {}
        self._job: Future[Mask] | None = None

    @property
    def costly(self) -> bool:
        return self._cursor.initial_state.costly

    def prepare(self) -> bool:
        if self._mask is None and self._job is None:
            if not self.costly:
                self._resolve_mask()  # now, so that the request's next choice knows what it has cost
                return True
            self._job = self._cursor.initial_state.time.compute_in_background(self._compute)
        return self._job is None or self._job.done()

    def allowed(self) -> Mask:
        self._resolve_mask()
        if isinstance(self._mask, str):
            raise GrammarError(self._mask)
        assert self._mask is not None
        return self._mask

    def _resolve_mask(self) -> None:
        """Compute the mask, or cache the error, since reaching a parser's limit is the most expensive outcome."""
        if self._mask is not None:
            return
        job = self._job
        self._job = None
        try:
            # A caller that has not waited for `prepare` should not have to queue for the background thread.
            if job is None or job.cancel():
                self._mask = self._cursor.initial_state.time.compute_now(self._compute)
            else:
                self._mask = job.result()
        except GrammarError as error:
            self._mask = str(error)

    def _compute(self) -> Mask:
        return self._cursor.mask_at(self._path)

    def after(self, token: int) -> GrammarState:
        if token not in self._following:
            path = self._path
            end_mask = self._cursor.initial_state.definition.end_mask
            if not self.allowed()[token]:
                raise GrammarError(f"token {token} is not allowed after {path.length} tokens")
            mask = end_mask if end_mask[token] else None
            self._following[token] = _State(self._cursor, _Path(path, token, path.length + 1), mask)
        return self._following[token]
