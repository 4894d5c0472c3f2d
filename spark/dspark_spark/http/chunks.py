"""The JSON objects of OpenAI's chat, completions and embeddings responses, whole and streamed, as msgspec structs.

They have OpenAI's field names and order, with vLLM's `stop_reason` and `metrics`, and llama.cpp's `timings`. dspark
adds `speculation`, `dspark` and `dspark_chat`. A field that is UNSET is left out. `finish_reason` is null until the
end, and never "". The classes' docstrings appear in the OpenAPI document.
"""

import msgspec
from msgspec import UNSET, UnsetType

from dspark_spark.monitoring.prefill_progress import PrefillProgress


class PromptDetails(msgspec.Struct, kw_only=True):
    """`cached_tokens` came from the prefix cache; they are part of `prompt_tokens`."""

    cached_tokens: int = 0
    audio_tokens: int = 0


class CompletionDetails(msgspec.Struct, kw_only=True):
    """The two prediction fields count the tokens of a request's `prediction`, not drafts."""

    reasoning_tokens: int = 0
    accepted_prediction_tokens: int = 0
    rejected_prediction_tokens: int = 0
    audio_tokens: int = 0


class Usage(msgspec.Struct, kw_only=True):
    """total = prompt + completion; completion counts committed tokens, never drafted ones."""

    prompt_tokens: int
    completion_tokens: int
    total_tokens: int
    prompt_tokens_details: PromptDetails
    completion_tokens_details: CompletionDetails


class SourceCounts(msgspec.Struct):
    """The part of a request's drafts that came from one source."""

    verified: int
    accepted: int


class Speculation(msgspec.Struct, kw_only=True):
    """What speculation did for this request; drafted = verified + discarded."""

    # The acceptance mode, such as "ratio" for rejection sampling.
    lane: str
    # The steps with drafts. The others are `target_only_steps`.
    rounds: int
    drafted: int
    verified: int
    accepted: int
    target_only_steps: int
    mean_tokens_per_step: float
    # Drafts come from the drafter's processes ("workers") or from n-gram prompt lookup ("copies").
    from_workers: SourceCounts
    from_copies: SourceCounts
    forced: int | UnsetType = UNSET


class SpeculativeDecoding(msgspec.Struct, kw_only=True):
    """vLLM's figures of one request; `acceptance_histogram[j]` counts the rounds that accepted j drafts."""

    mean_acceptance_length: float
    draft_acceptance_rate: float
    acceptance_histogram: list[int]
    num_spec_steps: int
    num_accepted_draft_tokens: int
    num_draft_tokens: int
    num_spec_tokens: int
    num_verified_tokens: int


class RequestMetrics(msgspec.Struct):
    """Per-request metrics, which a server that speculates sends for requests with one choice."""

    speculative_decoding: SpeculativeDecoding


class Timings(msgspec.Struct, kw_only=True):
    """An answer's speed. The prompt's time runs until the first token, and includes the wait for a slot."""

    cache_n: int
    prompt_n: int
    prompt_ms: float
    prompt_per_token_ms: float
    prompt_per_second: float
    predicted_n: int
    predicted_ms: float
    predicted_per_token_ms: float
    predicted_per_second: float
    draft_n: int
    draft_n_accepted: int


class TopEntry(msgspec.Struct):
    """A token and its log probability."""

    token: str
    bytes: list[int]
    logprob: float


class TokenEntry(TopEntry):
    """A generated token, and the likeliest ones at its position."""

    top_logprobs: list[TopEntry]


class ChatLogprobs(msgspec.Struct):
    """Logprobs of a chat choice."""

    content: list[TokenEntry]
    refusal: None = None


class TextLogprobs(msgspec.Struct, kw_only=True):
    """Logprobs of a text choice; null for the first token of an echo."""

    text_offset: list[int]
    tokens: list[str]
    token_logprobs: list[float | None]
    top_logprobs: list[dict[str, float] | None]


class RankedLogprob(msgspec.Struct):
    """A token at a position of the prompt; the likeliest has rank 1."""

    logprob: float
    rank: int
    decoded_token: str


PromptLogprobs = list[dict[str, RankedLogprob] | None]


class FunctionCall(msgspec.Struct, kw_only=True):
    """`arguments` is JSON text, in a stream a piece of it."""

    name: str | UnsetType = UNSET
    arguments: str


class CustomCall(msgspec.Struct):
    """What a custom tool is given."""

    name: str
    input: str


class ToolCall(msgspec.Struct, kw_only=True):
    """A call. In a stream each piece has `index`, and only the first has id, type and name; a custom one is whole."""

    index: int | UnsetType = UNSET
    id: str | UnsetType = UNSET
    type: str | UnsetType = UNSET
    function: FunctionCall | UnsetType = UNSET
    custom: CustomCall | UnsetType = UNSET


class Origins(msgspec.Struct, kw_only=True):
    """Committed tokens; from_draft[i] is true where token_ids[i] came from the drafter."""

    token_ids: list[int]
    from_draft: list[bool]
    token_bytes: list[int] | UnsetType = UNSET


class ChatFacts(msgspec.Struct, kw_only=True):
    """What dspark's own chats need to know about an answer and its model, which may be unloaded right afterwards."""

    max_model_len: int
    is_context_full: bool
    is_base_model: bool
    note: str | None


class ChatDelta(msgspec.Struct, kw_only=True):
    """The new part of a message."""

    role: str | UnsetType = UNSET
    content: str | UnsetType = UNSET
    reasoning: str | UnsetType = UNSET
    reasoning_content: str | UnsetType = UNSET
    tool_calls: list[ToolCall] | UnsetType = UNSET


class ChatMessage(msgspec.Struct, kw_only=True):
    """A complete message. Reasoning appears both under vLLM's name and under the one that DeepSeek's clients read."""

    content: str | None
    role: str = "assistant"
    refusal: None = None
    reasoning: str | UnsetType = UNSET
    reasoning_content: str | UnsetType = UNSET
    tool_calls: list[ToolCall] | UnsetType = UNSET


class BaseChoice[Logprobs](msgspec.Struct, kw_only=True):
    """What every kind of choice has."""

    index: int
    logprobs: Logprobs | None = None
    finish_reason: str | None = None
    stop_reason: str | int | UnsetType | None = UNSET
    token_ids: tuple[int, ...] | UnsetType = UNSET
    dspark: Origins | UnsetType = UNSET


class ChatChunkChoice(BaseChoice[ChatLogprobs], kw_only=True):
    """A choice in a chat chunk."""

    delta: ChatDelta


class ChatChoice(BaseChoice[ChatLogprobs], kw_only=True):
    """A choice in a whole chat answer."""

    message: ChatMessage


class TextChoice(BaseChoice[TextLogprobs], kw_only=True):
    """A choice of /v1/completions, in a chunk as in a whole answer."""

    text: str
    prompt_token_ids: tuple[int, ...] | UnsetType = UNSET
    prompt_logprobs: PromptLogprobs | UnsetType = UNSET


Choice = ChatChunkChoice | ChatChoice | TextChoice


class Answer[ChoiceKind](msgspec.Struct, kw_only=True):
    """A chunk or a whole answer of either route. If a usage chunk was requested, `usage` is null before it."""

    id: str
    object: str
    created: int
    model: str
    system_fingerprint: str
    choices: list[ChoiceKind] = msgspec.field(default_factory=list)
    usage: Usage | UnsetType | None = UNSET
    speculation: Speculation | UnsetType = UNSET
    metrics: RequestMetrics | UnsetType = UNSET
    timings: Timings | UnsetType = UNSET
    prompt_progress: PrefillProgress | UnsetType = UNSET
    dspark_chat: ChatFacts | UnsetType = UNSET
    prompt_token_ids: tuple[int, ...] | UnsetType = UNSET
    prompt_logprobs: PromptLogprobs | UnsetType = UNSET


class Embedding(msgspec.Struct, kw_only=True):
    """The vector of one input. In base64, it consists of little-endian 32-bit floats."""

    object: str = "embedding"
    index: int
    embedding: list[float] | str


class EmbeddingUsage(msgspec.Struct):
    """The tokens of all inputs, including their special tokens."""

    prompt_tokens: int
    total_tokens: int


class EmbeddingList(msgspec.Struct, kw_only=True):
    """The answer of /v1/embeddings."""

    object: str = "list"
    data: list[Embedding]
    model: str
    usage: EmbeddingUsage
