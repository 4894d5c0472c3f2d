"""What the endpoint and the engine say to each other.

The endpoint (an asyncio thread) hands a `GenerateRequest` to the engine (a thread of its own) and reads `Delta`s
until one carries a `finish_reason`. Both sides import this module and not each other, so that either can be
replaced: tests drive the endpoint with a scripted engine, and the benchmark drives the engine without HTTP.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from dspark.sampling.grammar import CompiledGrammar as CompiledGrammar
from dspark.sampling.grammar import Grammar as Grammar
from dspark.sampling.grammar import GrammarError as GrammarError
from dspark.sampling.grammar import GrammarSpec as GrammarSpec
from dspark.sampling.grammar import StandIn as StandIn
from dspark.sampling.logprobs import TokenLogprob as TokenLogprob
from dspark.sampling.schemas import pieces as pieces
from dspark.sampling.schemas import xml_values as xml_values
from dspark.sampling.schemas.notations import GEMMA_QUOTE as GEMMA_QUOTE
from dspark.sampling.schemas.notations import GEMMA_WORD as GEMMA_WORD
from dspark.sampling.schemas.source import Notation as Notation
from dspark.sampling.schemas.source import Schema as Schema
from dspark.sampling.schemas.source import schema_text as schema_text

StopScope = Callable[[str, bool], Iterable[tuple[str, bool]]]
"""Takes further text of one choice, and whether it is the last. Gives it back in stretches, which it may delay, each
with whether stop strings count in it."""


class Dictation(Protocol):
    """Tokens that the server puts into a text, whatever the target has chosen. A state is a value, and depends on the
    tokens so far and on nothing else. Unlike a grammar it edits no logits, so it slows no row down."""

    def instead(self, token: int) -> int:
        """What is committed if the target chooses this token here: the same, unless another is dictated."""
        ...

    def after(self, token: int) -> Dictation | None:
        """The state one committed token later; None once nothing more can be dictated."""
        ...


@dataclass(frozen=True, slots=True)
class SamplingParams:
    """How one request samples, already validated by the endpoint.

    temperature: 0 is greedy. top_p in [0, 1], 0 keeps one token; top_k 0 is off. seed: signed 64-bit, None draws one.
    max_tokens: upper bound on new tokens, already clamped to the context that is left; 0 only reads the prompt.
    stop: non-empty strings; the text is cut before the earliest match. stop_token_ids end the text like EOS does.
    min_p in [0, 1], 0 means off. logit_bias: id -> what is added. presence_penalty, frequency_penalty: 0 is off;
    repetition_penalty > 0: 1 is off. min_tokens: no id that ends the text before so many. bad_words: token sequences
    that are not completed. allowed_token_ids: None allows all. grammar: where the text starts in it, None is off.
    logprobs, prompt_logprobs: how many of the likeliest tokens to report beside each token's own logprob; None is off.
    shown_tokens: special tokens that have this text, instead of none. stop_scope: makes one for each choice.
    dictation: its state before the first token; it wins over bans, and must keep to the grammar.
    """

    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = 0
    seed: int | None = None
    max_tokens: int = 16
    stop: tuple[str, ...] = ()
    stop_token_ids: tuple[int, ...] = ()
    ignore_eos: bool = False
    min_p: float = 0.0
    logit_bias: Mapping[int, float] = field(default_factory=dict)
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    repetition_penalty: float = 1.0
    min_tokens: int = 0
    bad_words: tuple[tuple[int, ...], ...] = ()
    allowed_token_ids: tuple[int, ...] | None = None
    grammar: Grammar | None = None
    logprobs: int | None = None
    prompt_logprobs: int | None = None
    include_stop_str_in_output: bool = False
    shown_tokens: Mapping[int, bytes] = field(default_factory=dict)
    stop_scope: Callable[[], StopScope] | None = None
    dictation: Dictation | None = None


@dataclass(frozen=True, slots=True)
class GenerateRequest:
    """One choice to generate. `prompt_ids` are target token ids, not empty, shorter than the context.

    lane: the acceptance rule: "auto", "ratio", "match" or "greedy" (temperature 0 only); see `lanes`.
    choice: its index among the choices of one prompt; under one seed each has random numbers of its own.
    priority: lower runs first, and preempts higher. cache_salt: only requests with the same share cached prefixes.
    prediction: tokens that the client expects much of the answer to be.
    """

    request_id: str
    prompt_ids: tuple[int, ...]
    params: SamplingParams
    speculate: bool = True
    lane: str = "auto"
    choice: int = 0
    priority: int = 0
    cache_salt: str = ""
    prediction: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class SpeculationStats:
    """What speculation did for one request: drafted = verified + discarded (late, corrupt, stale) + cut early.

    per_step_verified, per_step_accepted: drafts of each of the `rounds`. forced: tokens that the grammar left no choice
    about, and that took no step of their own; they are no drafts. predicted: tokens of the request's prediction that
    appeared in its answer, and the others. copied: the part of `verified` and of `accepted` that no worker drafted.
    """

    lane: str = "none"
    rounds: int = 0
    drafted: int = 0
    verified: int = 0
    accepted: int = 0
    target_only_steps: int = 0
    per_step_verified: tuple[int, ...] = ()
    per_step_accepted: tuple[int, ...] = ()
    forced: int = 0
    predicted: tuple[int, int] = (0, 0)
    copied: tuple[int, int] = (0, 0)


NO_STATS = SpeculationStats()


@dataclass(frozen=True, slots=True)
class Delta:
    """New text and the tokens behind it.

    text: decodable text only (never half of a UTF-8 sequence) and, unless asked for, no part of a stop string.
    token_ids: tokens committed since the last delta; they count in `usage` even where their text is still held back.
    from_draft: one flag per token, True where an accepted draft token was committed.
    finish_reason: None until the last delta; then one of the FINISH_* values. `stop_reason` names the stop string or
    the stop token id that matched, None for EOS. `error` explains FINISH_ERROR; `refused` says that the request's own
    parameters are the reason. `stats` comes with the last delta.
    logprobs: one per token, if asked for. prompt_logprobs: with the first delta, one per prompt token but the first.
    cached_tokens: prompt tokens that the prefix cache had; the same in every delta.
    """

    text: str = ""
    token_ids: tuple[int, ...] = ()
    from_draft: tuple[bool, ...] = ()
    finish_reason: str | None = None
    stop_reason: str | int | None = None
    error: str | None = None
    refused: bool = False
    stats: SpeculationStats = NO_STATS
    logprobs: tuple[TokenLogprob, ...] = ()
    prompt_logprobs: tuple[TokenLogprob, ...] = ()
    cached_tokens: int = 0


class EngineBusyError(RuntimeError):
    """The queue is full; the endpoint answers 503 with Retry-After."""


class AsyncEngine(Protocol):
    """What the endpoint needs from an engine."""

    model_name: str
    max_context: int

    def generate(self, request: GenerateRequest) -> AsyncIterator[Delta]:
        """Yield deltas until one has a finish_reason. Raises EngineBusyError before the first delta.

        Closing the iterator (``aclose``) or cancelling the task that reads it aborts the request within one round.
        """
        ...

    async def compile_grammar(self, spec: GrammarSpec) -> CompiledGrammar:
        """A value for `SamplingParams.grammar`, of all choices of one answer. Raises GrammarError."""
        ...

    def is_ready(self) -> bool:
        """The model is loaded and the loop turns."""
        ...

    def is_alive(self) -> bool:
        """False once the engine thread has died."""
        ...

    def describe(self) -> dict[str, object]:
        """Facts for /version and /ready: dtype, speculation state, drafter link state."""
        ...
