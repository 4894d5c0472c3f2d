"""The types that the HTTP endpoint and the engine exchange: requests, sampling parameters, and the deltas of an answer.

The endpoint (an asyncio thread) hands a `GenerateRequest` to the engine (a thread of its own) and reads `Delta`s
until one carries a `finish_reason`. Both sides import this module and not each other, so that either can be
replaced: tests drive the endpoint with a scripted engine, and the benchmark drives the engine without HTTP.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol

from msgspec import Struct

from dspark.images.interface import PromptImage
from dspark.sampling.dry import MAX_TAIL_TOKENS as MAX_TAIL_TOKENS
from dspark.sampling.dry import Breakers as Breakers
from dspark.sampling.dry import DryPenalty as DryPenalty
from dspark.sampling.grammar import CompiledGrammar as CompiledGrammar
from dspark.sampling.grammar import GrammarError as GrammarError
from dspark.sampling.grammar import GrammarSpec as GrammarSpec
from dspark.sampling.grammar import GrammarState as GrammarState
from dspark.sampling.grammar import SubstitutedToken as SubstitutedToken
from dspark.sampling.logit_edits import TokenBan as TokenBan
from dspark.sampling.logprobs import TokenLogprob as TokenLogprob
from dspark.sampling.schemas import pieces as pieces
from dspark.sampling.schemas import xml_values as xml_values
from dspark.sampling.schemas import xml_wrapping as xml_wrapping
from dspark.sampling.schemas.gaps import SchemaCheck as SchemaCheck
from dspark.sampling.schemas.gaps import SchemaGaps as SchemaGaps
from dspark.sampling.schemas.notations import GEMMA_QUOTE as GEMMA_QUOTE
from dspark.sampling.schemas.notations import GEMMA_WORD as GEMMA_WORD
from dspark.sampling.schemas.source import Notation as Notation
from dspark.sampling.schemas.source import Schema as Schema
from dspark.sampling.schemas.source import schema_text as schema_text
from dspark_spark.monitoring.prefill_progress import PrefillProgress

StopScope = Callable[[str, bool], Iterable[tuple[str, bool]]]
"""A function that tells in which parts of one choice's text stop strings apply. It takes (new text, is last), and
returns (span of text, whether stop strings apply in it) pairs. It may hold text back until a later call."""


class TokenForcer(Protocol):
    """A rule that forces tokens into a text whatever the target has chosen, as a reasoning budget forces `</think>`.

    Each instance is an immutable state that depends only on the target's choices so far. Unlike a grammar it edits no
    logits, so it does not slow sampling down.
    """

    def substitute(self, token: int) -> int:
        """Return the token to commit if the target chooses `token` here. It is the same unless another is forced."""

    def replacing(self, token: int, ban: TokenBan | None) -> tuple[TokenForcer, TokenBan | None]:
        """Return the new state and the new token ban, given that the target's `token` is about to be replaced."""

    def after(self, token: int) -> TokenForcer | None:
        """Return the state after one more committed token, or None once nothing more can be forced."""


@dataclass(frozen=True, slots=True)
class SamplingParams:
    """The sampling parameters of one request, which the endpoint has validated. Each filter is off by default."""

    temperature: float = 1.0  # 0 is greedy
    top_p: float = 1.0
    """A probability in [0, 1], where 0 keeps one token."""
    top_k: int = 0
    seed: int | None = None
    """A signed 64-bit seed, or None to draw one."""
    max_tokens: int = 16
    """The limit on new tokens, already clamped to the remaining context. With 0, only the prompt is computed."""
    stop: tuple[str, ...] = ()
    """The stop strings, none of which is empty. The text is cut before the earliest match."""
    stop_token_ids: tuple[int, ...] = ()
    """The tokens that end the text as EOS does."""
    ignore_eos: bool = False
    min_p: float = 0.0
    top_n_sigma: float = 0.0
    xtc_probability: float = 0.0
    xtc_threshold: float = 0.1
    logit_bias: Mapping[int, float] = field(default_factory=dict)
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    repetition_penalty: float = 1.0
    repetition_window: int | None = None
    """The number of last tokens that the repetition penalty looks at, or None for all."""
    dry: DryPenalty | None = None
    min_tokens: int = 0
    """The number of tokens before which no token may end the text."""
    bad_words: tuple[tuple[int, ...], ...] = ()
    """The token sequences that are never completed."""
    allowed_token_ids: tuple[int, ...] | None = None
    grammar: GrammarState | None = None
    """The state of the grammar at the start of the answer."""
    logprobs: int | None = None
    """The number of likeliest tokens to report beside each generated token's logprob, or None for no logprobs."""
    prompt_logprobs: int | None = None
    """The number of likeliest tokens to report beside each prompt token's logprob, or None for no prompt logprobs."""
    logprob_token_ids: tuple[int, ...] = ()
    """The tokens that `logprobs` reports in place of the likeliest ones."""
    processes_logprobs: bool = False
    """Whether `logprobs` are of the distribution that is sampled, after edits, temperature and truncation."""
    include_stop_str_in_output: bool = False
    shown_tokens: Mapping[int, bytes] = field(default_factory=dict)
    """The text of the special tokens that appear in the answer, by token id. Other special tokens are skipped."""
    stop_scope: Callable[[], StopScope] | None = None
    """A factory that is called once for each choice."""
    token_forcer: TokenForcer | None = None
    """The forcer's state at the start of the answer. Forced tokens override bans, and must satisfy the grammar."""
    token_ban: TokenBan | None = None
    """The state at the start of the answer of a ban that the server imposes, such as on reopening the reasoning."""


class QueueState(Enum):
    """Whether a new request still waits in the engine's queue, which a router needs to know."""

    WAITING = auto()
    """The scheduler has seen it, and has no room for it."""
    DRAINING = auto()
    """The request waits in a server that has been told to stop."""
    RUNNING = auto()


@dataclass(frozen=True, slots=True)
class GenerateRequest:
    """One of a call's `n` choices. `prompt_ids` has at least one token, and fewer than the context length."""

    request_id: str
    prompt_ids: tuple[int, ...]
    params: SamplingParams
    speculate: bool = True
    lane: str = "auto"
    """The acceptance mode: "auto", "ratio", "match" or, at temperature 0 only, "greedy". See `lanes`."""
    choice: int = 0
    """The index among the choices of one prompt. Under one seed, each has its own random numbers."""
    priority: int = 0
    """A request with a lower number runs first, and preempts those with higher ones."""
    cache_salt: str = ""
    """Requests share cached prefixes only if their salts are equal."""
    prediction: tuple[int, ...] = ()
    """The tokens that the client expects much of the answer to consist of."""
    images: tuple[PromptImage, ...] = ()  # in ascending order of position
    resumed_ids: tuple[int, ...] = ()
    """The tokens that another replica had generated before the request moved here. The deltas begin after them."""
    resumed_replacements: tuple[tuple[int, int], ...] = ()
    """The `Delta.replacement` values that the other replica has sent, in order."""
    reports_progress: bool = False
    """Whether deltas with `progress` precede the first token."""
    is_moved: bool = False
    """Whether its stream has begun on another replica. It then goes before other requests of its priority."""
    is_admitted: bool = False
    """Whether the engine has accepted earlier choices of the same call. An `OutageError` then does not refuse it."""
    on_queue_state: Callable[[QueueState], None] | None = None
    """A function that an `AsyncEngine` calls in the caller's event loop with each new state."""


class SpeculationStats(Struct, frozen=True):
    """What speculation did for one request: drafted = verified + discarded (late, corrupt, stale) + cut early."""

    lane: str = "none"
    rounds: int = 0
    drafted: int = 0
    verified: int = 0
    accepted: int = 0
    target_only_steps: int = 0
    per_step_verified: tuple[int, ...] = ()
    """The number of verified drafts in each of the `rounds`."""
    per_step_accepted: tuple[int, ...] = ()
    forced: int = 0
    """The number of tokens that the grammar forced, and that took no step of their own. They are not drafts."""
    predicted: tuple[int, int] = (0, 0)
    """The numbers of tokens of the request's prediction that did and did not appear in its answer."""
    copied: tuple[int, int] = (0, 0)
    """The parts of `verified` and of `accepted` that came from prompt lookup."""


NO_STATS = SpeculationStats()


class Delta(Struct, frozen=True):
    """The new text and tokens of one request."""

    text: str = ""
    """The new text. It never ends within a UTF-8 sequence and, unless requested, has no part of a stop string."""
    token_ids: tuple[int, ...] = ()
    """The tokens committed since the last delta. They count in `usage` even while their text is held back."""
    from_draft: tuple[bool, ...] = ()
    """Whether each token was an accepted draft."""
    finish_reason: str | None = None
    """One of the FINISH_* values in the last delta, and None before."""
    stop_reason: str | int | None = None
    """The stop string or stop token id that matched, or None for EOS."""
    error: str | None = None
    refused: bool = False
    """Whether the request's own parameters caused the error."""
    stats: SpeculationStats = NO_STATS
    """The totals of the request, which come with its last delta."""
    logprobs: tuple[TokenLogprob, ...] = ()
    """One entry for each token, if requested."""
    prompt_logprobs: tuple[TokenLogprob, ...] = ()
    """One entry for each prompt token but the first. They come with the first delta."""
    cached_tokens: int = 0
    """The number of prompt tokens that the prefix cache had. It is the same in every delta."""
    progress: PrefillProgress | None = None
    """The progress of the prefill, if requested. A delta that has it has nothing else, and is no part of the answer."""
    overflow: tuple[int, int] | None = None
    """If the error is that the prompt is too long: its number of tokens, and the maximum."""
    replacement: tuple[int, int] | None = None
    """If the server has forced a token: its index in the answer, and the token that the target had chosen there."""


class EngineUnavailableError(RuntimeError):
    """The engine takes no requests, since it has stopped. The endpoint answers 503 with Retry-After."""


class OutageError(EngineUnavailableError):
    """The target waits for another machine. The text says which, and is meant for the client."""


class EngineStatus(Protocol):
    """What the endpoint needs from any engine, whether it generates text or embeddings."""

    model_name: str

    @property
    def max_context(self) -> int:
        """The most tokens of a request."""

    def is_alive(self) -> bool:
        """Return False once the engine's thread has died."""

    def describe(self) -> dict[str, object]:
        """Return facts for /version and /ready: the dtype, and the states of speculation and of the workers."""


class GrammarEngine(Protocol):
    """What it takes to prepare a request: the context length, and a compiler of grammars."""

    @property
    def max_context(self) -> int:
        """The most tokens of a request."""

    async def compile_grammar(self, spec: GrammarSpec) -> CompiledGrammar:
        """Compile a value for `SamplingParams.grammar`, which all choices of a call share. Raises GrammarError."""


class AsyncEngine(EngineStatus, GrammarEngine, Protocol):
    """What the endpoint needs from an engine that generates text."""

    def generate(self, request: GenerateRequest) -> AsyncIterator[Delta]:
        """Yield deltas until one has a finish_reason. Raises EngineUnavailableError before the first delta.

        Closing the iterator (``aclose``) or cancelling the task that reads it aborts the request within one round.
        """
