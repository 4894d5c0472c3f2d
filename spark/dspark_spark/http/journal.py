"""Lets `dspark router` resume a stream on another replica, by writing and replaying the stream's *journal*.

A replica adds an *entry* to each delta of a stream, and the router keeps those entries as the journal. If the replica
fails, the router sends the request and the journal to another replica (see `requests.router_protocol`).

The first entry, `Origin`, has the answer's id, its time, the model's identity, and a digest of the prompt and the
sampling parameters. The next replica renders the prompt with that time, since chat templates may show the date. Each
later entry is a delta of the engine, or a heartbeat. The next replica replays them to rebuild the state of its output
parsers, and its engine takes the tokens as already generated, as after a preemption.

Invariants:

- Only a request with the router's secret gets a journal or is resumed, since a journal's tokens bypass grammars and
  token bans.
- A stream continues only with the model, the prompt and the sampling parameters that it began with.
- A stream keeps its original `max_tokens`. If a replica's context ends earlier, it returns the stream to the router.
"""

import hashlib
import hmac
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import replace
from datetime import datetime

import msgspec
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dspark.models.identity import ModelIdentity, describe_difference
from dspark_spark.engine.api import NO_STATS, Delta, GenerateRequest, SpeculationStats, TokenLogprob
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import ApiError

HEARTBEAT = b"heartbeat"
"""The entry of a heartbeat or a prefill's progress report. It is kept since the Responses API numbers all events."""

MIN_FREE_CONTEXT_TOKENS = 32
"""The free context that a replica needs to resume a stream whose `max_tokens` do not fit its context.

Without this margin, a replica would accept a stream again that it has just returned for lack of context.
"""

_SCOPE_KEY = "dspark.journal"
_ARITHMETIC_FACTS = ("target_identity", "engine", "dtype", "quantization", "kv_cache_dtype", "suppress_tokens")
"""The keys of the engine's description that determine which logits it computes."""
_DEFAULTED_PARAMETERS = (
    "temperature",
    "top_p",
    "top_k",
    "min_p",
    "top_n_sigma",
    "xtc_probability",
    "xtc_threshold",
    "presence_penalty",
    "frequency_penalty",
    "repetition_penalty",
    "repetition_window",
)
"""The sampling parameters for which two replicas may have different defaults."""


class Origin(msgspec.Struct, kw_only=True):
    """The first entry: the values that the first replica has chosen, and that a resuming replica must reuse."""

    id: str
    created: int
    model: str
    local_time: datetime  # the time that the chat template has seen
    digest: str = ""  # the result of `digest_job`
    model_identity: str = ""
    max_tokens: list[int] = []  # for each choice


class DeltaEntry(msgspec.Struct, array_like=True, omit_defaults=True):
    """The entry of one `Delta`. The fields that most deltas leave empty come last, where they are omitted."""

    choice_index: int
    text: str
    token_ids: tuple[int, ...]
    from_draft: tuple[bool, ...]
    cached_tokens: int = 0
    logprobs: tuple[TokenLogprob, ...] = ()
    prompt_logprobs: tuple[TokenLogprob, ...] = ()
    finish_reason: str | None = None
    stop_reason: str | int | None = None
    stats: SpeculationStats | None = None
    replacement: tuple[int, int] | None = None  # of a forced token: (its index, the token that the model had chosen)

    def as_delta(self) -> Delta:
        return Delta(
            self.text,
            self.token_ids,
            self.from_draft,
            self.finish_reason,
            self.stop_reason,
            stats=self.stats or NO_STATS,
            logprobs=self.logprobs,
            prompt_logprobs=self.prompt_logprobs,
            cached_tokens=self.cached_tokens,
            replacement=self.replacement,
        )


def encode_delta(choice_index: int, delta: Delta) -> bytes:
    entry = DeltaEntry(choice_index, delta.text, delta.token_ids, delta.from_draft, delta.cached_tokens)
    if delta.logprobs or delta.prompt_logprobs:
        entry.logprobs = delta.logprobs
        entry.prompt_logprobs = delta.prompt_logprobs
    if delta.finish_reason is not None:
        entry.finish_reason = delta.finish_reason
        entry.stop_reason = delta.stop_reason
        entry.stats = delta.stats
    entry.replacement = delta.replacement
    return msgspec.json.encode(entry)


def digest_job(facts: Mapping[str, object], requests: Sequence[GenerateRequest], reply_options: object) -> str:
    """Return a digest of all that must be equal on two replicas for one to continue the other's answer.

    `reply_options` are the server's settings that decide how the text is parsed.
    """
    arithmetic = [facts.get(name) for name in _ARITHMETIC_FACTS]
    parameters = [getattr(requests[0].params, name) for name in _DEFAULTED_PARAMETERS]
    prompts = [request.prompt_ids for request in requests if request.choice == 0]
    return hashlib.sha256(msgspec.json.encode([arithmetic, parameters, prompts, reply_options])).hexdigest()[:32]


class ResumeJournal:
    """The journal of a request from the router. Unless `is_resumed`, the answer is new, and the journal still empty.

    `identify_model` returns this replica's identity, which may change before the request runs.
    With `is_check`, the router only asks whether the request is valid.
    """

    def __init__(
        self, is_resumed: bool, identify_model: Callable[[], ModelIdentity] = ModelIdentity, *, is_check: bool = False
    ) -> None:
        self._identify_model = identify_model
        self.is_resumed = is_resumed
        self.is_check = is_check
        self.shortened_choices: set[int] = set()
        """The indexes of the choices whose original `max_tokens` do not fit this replica's context."""
        self.received = bytearray()
        """The lines of the entries. They are complete once the request's body has been read."""
        self.origin: Origin | None = None

    def begin(self, new_origin: Origin) -> Origin:
        """Return the answer's origin, which is `new_origin` unless the answer is resumed. Raises ApiError."""
        self.origin = new_origin
        if self.is_resumed:
            try:
                self.origin = msgspec.json.decode(self.received[: self.received.find(b"\n")], type=Origin)
            except msgspec.DecodeError:
                raise _not_resumable("its journal is unreadable") from None
        return self.origin

    def check_job(self, digest: str) -> None:
        """Record a new answer's job digest and model. Raise ApiError if those of a resumed answer differ."""
        assert self.origin is not None
        identity = self._identify_model()
        if not self.is_resumed:
            self.origin.digest = digest
            self.origin.model_identity = str(identity)
        elif difference := describe_difference(ModelIdentity.parse(self.origin.model_identity), identity):
            raise _not_resumable(f"the replicas have different {difference}")
        elif self.origin.digest != digest:
            raise _not_resumable("this replica has another engine, other number formats, or other options")

    def record_limits(self, requests: Sequence[GenerateRequest]) -> None:
        """Record the `max_tokens` of a new answer's choices."""
        assert self.origin is not None
        self.origin.max_tokens = [request.params.max_tokens for request in requests]

    def restore_limits(
        self, requests: Sequence[GenerateRequest], finished_indexes: Collection[int], max_context: int
    ) -> Sequence[GenerateRequest]:
        """Return the requests with their original `max_tokens`, as far as the context allows. Raises ApiError."""
        assert self.origin is not None
        granted_limits = self.origin.max_tokens
        if len(granted_limits) != len(requests):
            raise _not_resumable("its journal has other choices")
        restored_requests = []
        for index, (request, granted_tokens) in enumerate(zip(requests, granted_limits, strict=True)):
            max_tokens = min(granted_tokens, max_context - len(request.prompt_ids))
            if max_tokens < granted_tokens and index not in finished_indexes:
                self.shortened_choices.add(index)
                if len(request.resumed_ids) + MIN_FREE_CONTEXT_TOKENS > max_tokens:
                    raise _not_resumable(f"this replica's context has only {max_context} tokens")
            restored_requests.append(replace(request, params=replace(request.params, max_tokens=max_tokens)))
        return restored_requests

    def take_entries(self, choice_count: int) -> list[DeltaEntry | None]:
        """Return the entries after the origin, with None for a heartbeat, and free their lines. Raises ApiError."""
        lines = self.received.split(b"\n")[1:-1]
        self.received = bytearray()
        decode = msgspec.json.Decoder(DeltaEntry).decode
        try:
            entries = [None if line == HEARTBEAT else decode(line) for line in lines]
        except msgspec.DecodeError:
            raise _not_resumable("its journal is unreadable") from None
        if not all(0 <= entry.choice_index < choice_count for entry in entries if entry is not None):
            raise _not_resumable("its journal has other choices")
        return entries


def resume_requests(
    requests: Sequence[GenerateRequest], entries: Sequence[DeltaEntry | None]
) -> Sequence[GenerateRequest]:
    """Return the requests with the tokens that each has already generated."""
    token_ids: list[list[int]] = [[] for _ in requests]
    replacements: list[list[tuple[int, int]]] = [[] for _ in requests]
    for entry in entries:
        if entry is not None:
            token_ids[entry.choice_index] += entry.token_ids
            replacements[entry.choice_index] += [entry.replacement] if entry.replacement else []
    return [
        replace(request, resumed_ids=tuple(ids), resumed_replacements=tuple(replaced), is_moved=True)
        for request, ids, replaced in zip(requests, token_ids, replacements, strict=True)
    ]


def _not_resumable(reason: str) -> ApiError:
    return ApiError(409, f"the stream cannot continue here: {reason}", code="stream_not_resumable")


def find_journal(scope: Scope) -> ResumeJournal | None:
    """Return the journal of a request that comes from the router."""
    journal: ResumeJournal | None = scope.get(_SCOPE_KEY)
    return journal


class JournalIntake:
    """Middleware that recognises the router by its `secret`, and takes any journal off the end of the body."""

    def __init__(self, app: ASGIApp, secret: str, identify_model: Callable[[], ModelIdentity]) -> None:
        self._app = app
        self._identify_model = identify_model
        self._secret = secret.encode()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = dict(scope.get("headers", ()))
        if hmac.compare_digest(headers.get(router_protocol.SECRET_HEADER, b""), self._secret):
            is_resumed = router_protocol.JOURNAL_BYTES_HEADER in headers
            journal = ResumeJournal(is_resumed, self._identify_model, is_check=router_protocol.CHECK_HEADER in headers)
            scope[_SCOPE_KEY] = journal
            if journal.is_resumed:
                body_bytes = _find_body_bytes(headers)
                if body_bytes is None:
                    await _not_resumable("the size of its journal is wrong").response()(scope, receive, send)
                    return
                other_headers = [(name, value) for name, value in scope["headers"] if name != b"content-length"]
                scope["headers"] = [*other_headers, (b"content-length", b"%d" % body_bytes)]
                receive = _split_off_journal(body_bytes, receive, journal.received)
        await self._app(scope, receive, send)


def _find_body_bytes(headers: Mapping[bytes, bytes]) -> int | None:
    """Return the size of the body before the journal, or None if the headers contradict each other."""
    try:
        journal_bytes = int(headers[router_protocol.JOURNAL_BYTES_HEADER])
        total_bytes = int(headers.get(b"content-length", b""))
    except ValueError:
        return None
    is_valid = 0 < journal_bytes <= min(total_bytes, router_protocol.MAX_JOURNAL_BYTES)
    return total_bytes - journal_bytes if is_valid else None


def _split_off_journal(body_bytes: int, receive: Receive, journal_buffer: bytearray) -> Receive:
    """Return a `receive` that gives the first `body_bytes`, and appends all later ones to `journal_buffer`."""
    remaining_bytes = body_bytes

    async def receive_body() -> Message:
        nonlocal remaining_bytes
        message = await receive()
        if message["type"] != "http.request":
            return message
        piece = message.get("body", b"")
        body = piece[:remaining_bytes]
        journal_buffer.extend(piece[remaining_bytes:])
        remaining_bytes -= len(body)
        return {**message, "body": body}

    return receive_body
