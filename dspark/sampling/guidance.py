"""JSON schemas, regular expressions, choices and context-free grammars as a `Grammar`, through llguidance.

llguidance has a mutable matcher, and a `Grammar` is a value. So all states of one text share a `_Cursor`, which rolls
the matcher back and forth to the state that is asked. The first state has none, so any number of texts can start there.
"""

from __future__ import annotations

import copy
import json
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from importlib import metadata
from typing import Protocol

import numpy as np
from llguidance import GrammarFormat, LLMatcher, LLTokenizer, TokenizerWrapper

from dspark.sampling.dyadic import Mask
from dspark.sampling.grammar import CompiledGrammar, Grammar, GrammarError, GrammarSpec
from dspark.sampling.grammar_trial import GrammarTrial, Vocabulary, limit_factor, new_matcher
from dspark.sampling.mask_time import MaskTime
from dspark.sampling.schemas.source import Schema

LONGEST_SOURCE = 1024 * 1024
_LEXER_IS_FULL = "too many states"
_CACHED_GRAMMARS = 32
_LONGEST_MESSAGE = 400
_ROLLS_BACK = tuple(map(int, metadata.version("llguidance").split(".")[:2])) >= (1, 9)
"""Whether rollback is safe. In 1.7, which vLLM requires, it can give a wrong mask, so the text is consumed again."""


class TextTokenizer(Protocol):
    """The part of a tokenizer that grammars need."""

    eos_ids: tuple[int, ...]

    def encode(self, text: str) -> list[int]: ...

    def decode_bytes(self, ids: Sequence[int], /) -> bytes: ...


class GrammarCompiler:
    """Compiles grammars for one target, whose rows have `vocab` logits. One thread at a time may `compile`."""

    def __init__(self, tokenizer: TextTokenizer, vocab: int) -> None:
        if not tokenizer.eos_ids:
            raise GrammarError("this model has no token that ends a text: set eos_token_id in its config.json")
        self._ends = frozenset(tokenizer.eos_ids)
        vocabulary = _TargetVocabulary(tokenizer, vocab)
        self._tokenizer = LLTokenizer(TokenizerWrapper(vocabulary))
        self._trial = GrammarTrial(vocabulary)
        self._results: dict[GrammarSpec, _InitialState | str] = {}  # or why it was refused; least recently used first
        self._lock = threading.Lock()

    def cached(self, spec: GrammarSpec) -> CompiledGrammar | None:
        """What `compile` has lately returned or raised for it, else None. Quick, and safe from any thread."""
        with self._lock:
            if (result := self._results.pop(spec, None)) is not None:
                self._results[spec] = result
        if isinstance(result, str):
            raise GrammarError(result)
        return result and result.for_request()

    def compile(self, spec: GrammarSpec) -> CompiledGrammar:
        """The state before the first token, for one request. Raises GrammarError with what is wrong in the source."""
        max_size = LONGEST_SOURCE * limit_factor(spec.schemas)
        if (size := len(spec.source) + sum(len(schema.source) for schema in spec.schemas)) > max_size:
            raise GrammarError(f"it has {size} characters: at most {max_size} are compiled")
        if (grammar := self.cached(spec)) is not None:
            return grammar
        try:
            first = self._compile(spec)
        except GrammarError as error:
            self._keep(spec, str(error))
            raise
        self._keep(spec, first)
        return first.for_request()

    def _keep(self, spec: GrammarSpec, result: _InitialState | str) -> None:
        with self._lock:
            self._results[spec] = result
            while len(self._results) > 1 and sum(limit_factor(one.schemas) for one in self._results) > _CACHED_GRAMMARS:
                del self._results[next(iter(self._results))]

    def _compile(self, spec: GrammarSpec) -> _InitialState:
        try:
            kind, source, schemas = source_of(spec)
            definition, unenforced = self._trial.translated(kind, source, schemas)
            matchers = _MatcherSource(self._tokenizer, definition, bool(schemas))
        except RecursionError:
            raise GrammarError("it is nested too deeply") from None
        except ValueError as error:
            raise GrammarError(_short(str(error))) from None
        return _InitialState(matchers, self._tokenizer, self._ends, tuple(unenforced))


def source_of(spec: GrammarSpec) -> tuple[GrammarFormat, str, tuple[Schema, ...]]:
    """The arguments of `grammar_trial.translated`."""
    if spec.kind == "json_schema":
        return "lark", "start: schema_0", (Schema("", spec.source, whitespace=spec.whitespace),)
    if spec.kind == "choice":
        choices = json.loads(spec.source)
        if not (isinstance(choices, list) and choices and all(isinstance(choice, str) for choice in choices)):
            raise GrammarError("give a list of one or more strings")
        # One lexeme for all: as rules of their own, thousands of choices would exceed the parser's limits.
        return "lark", "start: CHOICE\nCHOICE: " + " | ".join(map(json.dumps, choices)), ()
    source = spec.source if spec.kind == "regex" else spec.source.removeprefix("\ufeff").replace("\r\n", "\n")
    return spec.kind, source, spec.schemas


def _short(message: str) -> str:
    """llguidance's message in one line. It may quote the whole source, and gives the reason before or after that."""
    message = message.replace("<non-verbose/>", "").replace("NoExtensionBias", "no text matches it")
    line = " ".join(message.split())
    half = _LONGEST_MESSAGE // 2
    return line if len(line) <= _LONGEST_MESSAGE else f"{line[:half]} ... {line[-half:]}"


class _TargetVocabulary(Vocabulary):
    """Forced text is cut into tokens as the target knows it."""

    def __init__(self, tokenizer: TextTokenizer, vocab: int) -> None:
        ends = tokenizer.eos_ids
        super().__init__([b"" if i in ends else tokenizer.decode_bytes((i,)) for i in range(vocab)], ends[0])
        self._tokenizer = tokenizer
        self._line_break = len(tokenizer.encode("\n"))

    def __call__(self, text: bytes) -> list[int]:
        """Ids of exactly these bytes, which a grammar forces in the middle of a text."""
        # SentencePiece puts a space before a text, and none after a line break.
        for before, skipped in (("", 0), ("\n", self._line_break)):
            ids = self._tokenizer.encode(before + text.decode())[skipped:]
            if b"".join(self.pieces[i] for i in ids if i < len(self.pieces)) == text:
                return ids
        # The text spells a control token, or the tokenizer normalises it.
        return super().__call__(text)


class _MatcherSource:
    """Holds the matcher of a grammar's start, which each text copies.

    All copies share one lexer, which keeps every state that any of their texts has reached. Under a `maxLength` each
    character adds states, so long strings fill the lexer, and then every copy fails.
    """

    def __init__(self, tokenizer: LLTokenizer, definition: str, has_schemas: bool) -> None:
        self._tokenizer = tokenizer
        self._definition = definition
        self._has_schemas = has_schemas
        self.original = new_matcher(tokenizer, definition, has_schemas)

    def renew(self) -> None:
        """Give later copies an empty lexer."""
        self.original = new_matcher(self._tokenizer, self._definition, self._has_schemas)


class _InitialState:
    """The state before the first token."""

    def __init__(
        self, matchers: _MatcherSource, tokenizer: LLTokenizer, ends: frozenset[int], unenforced: tuple[str, ...]
    ) -> None:
        self.matchers = matchers
        self.ends = ends
        self.unenforced = unenforced
        self.time = MaskTime()
        self._eos = tokenizer.eos_token
        self._end_ids = list(ends)
        self.only_ends = np.zeros(tokenizer.vocab_size, np.bool_)
        self.only_ends[self._end_ids] = True
        self._mask = self.mask_of(matchers.original)

    def for_request(self) -> _InitialState:
        """Return a copy with its own time budget, so that one request's expensive masks do not slow down others."""
        state = copy.copy(self)
        state.time = MaskTime()
        return state

    @property
    def costly(self) -> bool:
        return self.time.costly

    def prepare(self) -> bool:
        return True

    def allowed(self) -> Mask:
        return self._mask

    def after(self, token: int) -> Grammar:
        return _State(_Cursor(self), _NO_TOKENS, self._mask).after(token)

    def mask_of(self, matcher: LLMatcher) -> Mask:
        bits = np.frombuffer(matcher.compute_bitmask(), np.uint8)
        if matcher.is_error():
            raise GrammarError(_short(matcher.get_error()))
        mask = np.unpackbits(bits, count=self.only_ends.size, bitorder="little").view(np.bool_)
        if mask[self._eos]:
            mask[self._end_ids] = True
        return mask


@dataclass(frozen=True, slots=True, eq=False)
class _Path:
    """The tokens of a state, as a list that is linked backwards."""

    before: _Path | None
    token: int
    length: int


_NO_TOKENS = _Path(None, 0, 0)


class _Cursor:
    """The matcher of one text, and the tokens that it has consumed."""

    def __init__(self, first: _InitialState) -> None:
        self.first = first
        self._restart()

    def _restart(self) -> None:
        self._matcher = self.first.matchers.original.deep_copy()
        self._at = _NO_TOKENS

    def mask_at(self, path: _Path) -> Mask:
        """Return the mask after `path`. If the lexer is full, read the text again with a new one.

        Reading a text takes far fewer states than its masks have taken. So only a text that fills a new lexer fails.
        """
        try:
            return self._compute_mask(path)
        except GrammarError:
            if _LEXER_IS_FULL not in self._matcher.get_error():
                raise
        # Each of the texts that have filled it takes a lexer of its own, or they might fill the next one at once.
        self.first.matchers.renew()
        self._restart()
        return self._compute_mask(path)

    def _compute_mask(self, path: _Path) -> Mask:
        back, tokens = _path_difference(self._at, path)
        # A matcher stays failed, also where only a rejected draft led it beyond its limits. Some cannot roll back.
        if self._matcher.is_error() or (back and not (_ROLLS_BACK and self._matcher.rollback(back))):
            self._restart()
            _, tokens = _path_difference(_NO_TOKENS, path)
        self._matcher.consume_tokens(tokens)
        self._at = path
        try:
            return self.first.mask_of(self._matcher)
        except GrammarError as error:
            raise GrammarError(f"the grammar cannot go on after {path.length} tokens; simplify it: {error}") from None


def _path_difference(start: _Path, end: _Path) -> tuple[int, list[int]]:
    """Return how many tokens to roll back, and which to add, to get from `start` to `end`."""
    back = 0
    tokens = []
    while start is not end:
        if start.length > end.length:
            start = start.before or _NO_TOKENS
            back += 1
        else:
            tokens.append(end.token)
            end = end.before or _NO_TOKENS
    return back, tokens[::-1]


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
        return self._cursor.first.costly

    def prepare(self) -> bool:
        if self._mask is None and self._job is None:
            if not self.costly:
                self._resolve_mask()  # now, so that the request's next choice knows what it has cost
                return True
            self._job = self._cursor.first.time.compute_in_background(self._compute)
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
                self._mask = self._cursor.first.time.compute_now(self._compute)
            else:
                self._mask = job.result()
        except GrammarError as error:
            self._mask = str(error)

    def _compute(self) -> Mask:
        return self._cursor.mask_at(self._path)

    def after(self, token: int) -> Grammar:
        if token not in self._following:
            path = self._path
            first = self._cursor.first
            if not self.allowed()[token]:
                raise GrammarError(f"token {token} is not allowed after {path.length} tokens")
            mask = first.only_ends if token in first.ends else None
            self._following[token] = _State(self._cursor, _Path(path, token, path.length + 1), mask)
        return self._following[token]
