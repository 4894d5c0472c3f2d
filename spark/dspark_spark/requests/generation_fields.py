"""The request fields that control generation: sampling, stopping, the format of the answer, and its choices.

These pydantic models are shared by all generating routes. `optional(text)` declares a field that defaults to None, and
whose error message is "give <text>". `Switch` is an optional boolean, and `WHOLE` accepts 16.0 for 16.
"""

from collections.abc import Sequence
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BeforeValidator, Field
from pydantic_core import from_json

from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.field_types import (
    BUDGET,
    INT32_MAX,
    MAX_IDS,
    MAX_STOP_CHARS,
    MODEL,
    STOPS,
    WHOLE,
    Absent,
    BudgetOrZero,
    CacheSalt,
    ChoiceCount,
    Count,
    FormatType,
    ModelName,
    Priority,
    ReasoningTokens,
    Stops,
    StrictModel,
    Switch,
    Text,
    TokenBudget,
    TokenId,
    TopCount,
    TruncationSide,
    at_most,
    optional,
)
from dspark_spark.requests.json_size import charge_embedded_json

MAX_STOP_IDS = 256
MAX_NAMED_TOKENS = 256  # the length of `logprob_token_ids`
MAX_BIASES = 1024
MAX_BAD_WORDS = 256
MAX_BREAKERS = 64  # the length of `dry_sequence_breakers`


def _normalize_seed(value: object) -> object:
    """Convert a seed of -1, by which clients of vLLM and llama.cpp ask for no seed, to None."""
    return None if value == -1 else value


def _parse_embedded_json(value: object) -> object:
    if not isinstance(value, str):
        return value
    charge_embedded_json(value.encode())
    return from_json(value, allow_inf_nan=False)


def _check_bias_count(value: object) -> object:
    """Refuse too many biases early. pydantic checks the length only after it has described each wrong value."""
    if isinstance(value, dict) and len(value) > MAX_BIASES:
        raise ValueError
    return value


StopString = Annotated[str, Field(min_length=1, max_length=MAX_STOP_CHARS)]
Penalty = Annotated[float, Field(ge=-2, le=2)]
Bias = Annotated[float, Field(ge=-100, le=100)]
_Seed = Annotated[int, Field(ge=-(2**63), lt=2**64), WHOLE]
_SchemaOrText = Annotated[
    dict[str, Any], BeforeValidator(_parse_embedded_json, json_schema_input_type=dict[str, Any] | str)
]
_Regex = Annotated[str | None, Field(description="a regular expression")]
_Grammar = Annotated[str | None, Field(description="a grammar in GBNF or Lark")]
_Choices = Annotated[
    Annotated[list[str], at_most(MAX_IDS), Field(min_length=1)] | None,
    Field(description=f"a list of 1 to {MAX_IDS} strings"),
]
_BreakerList = Annotated[list[str], at_most(MAX_BREAKERS)]
_Breakers = Annotated[_BreakerList, BeforeValidator(_parse_embedded_json, json_schema_input_type=_BreakerList | str)]
_Window = Annotated[BudgetOrZero | None, Field(description="a number of tokens, 0 for off, or -1 for all")]
_Probability = Annotated[Annotated[float, Field(ge=0, le=1)] | None, Field(description="a number from 0 to 1")]
_SCHEMA = "a JSON schema"


class AnswerFormat(NamedTuple):
    """The required format of the answer. `path` locates the schema in the request, for error messages."""

    path: str
    type: str
    schema: dict[str, Any] | None
    strict: bool = False


class StreamOptions(StrictModel):
    """`include_obfuscation` is accepted without effect."""

    include_usage: Switch = None
    include_obfuscation: Switch = None
    continuous_usage_stats: Switch = None


class NamedSchema(StrictModel):
    """A JSON schema with a name. With `strict`, one that cannot be fully enforced is refused."""

    json_schema: dict[str, Any] | None = Field(default=None, alias="schema", description=_SCHEMA)
    name: Text = None
    description: Text = None
    strict: Switch = None


class ResponseFormat(StrictModel):
    """OpenAI's way to ask for JSON."""

    type: FormatType
    json_schema: NamedSchema | None = optional('an object such as {"name": "answer", "schema": {...}}')
    bare_schema: dict[str, Any] | None = Field(default=None, alias="schema", description=_SCHEMA)
    """The schema as llama.cpp's clients send it, with either the type "json_object" or "json_schema"."""


class Structure(StrictModel):
    """vLLM's way to constrain the text: one of the first five fields."""

    json_schema: _SchemaOrText | None = Field(default=None, alias="json", description=_SCHEMA)
    json_object: Switch = None
    regex: _Regex = None
    choice: _Choices = None
    grammar: _Grammar = None
    whitespace_pattern: _Regex = None
    disable_additional_properties: Literal[False] | None = optional("false, and set additionalProperties in the schema")
    structural_tag: Absent = optional("null, since structural tags are not supported")


class LlamaCppFields(StrictModel):
    """The sampling fields of llama.cpp's server, which front ends send to any server."""

    n_predict: Annotated[int, Field(ge=-2, lt=2**31), WHOLE] | None = optional(
        "a number of tokens, or -1 for the default"
    )
    repeat_penalty: Annotated[float, Field(ge=1e-30)] | None = optional("a number above 0, at least 1e-30")
    repeat_last_n: _Window = None
    dry_multiplier: float | None = optional("a number; 0 switches DRY off")
    dry_base: Annotated[float, Field(ge=0)] | None = optional("a number of at least 1, or 0 for the default")
    dry_allowed_length: Annotated[Count, WHOLE] | None = optional(f"an integer from 0 to {INT32_MAX}")
    dry_penalty_last_n: _Window = None
    dry_sequence_breakers: _Breakers | None = optional(f"a list of at most {MAX_BREAKERS} strings")
    top_n_sigma: float | None = optional("a number; 0 or less switches it off")
    xtc_probability: _Probability = None
    xtc_threshold: _Probability = None


class GenerationFields(LlamaCppFields):
    """What all generating routes accept; docs/reference/http-parameters.md has the meaning of each field."""

    model: ModelName | None = optional(MODEL)
    temperature: Annotated[float, Field(ge=0, le=2)] | None = optional("a number from 0 to 2")
    top_p: Annotated[float, Field(ge=0, le=1)] | None = optional("a number from 0 to 1")
    top_k: Annotated[int, Field(ge=-1, le=INT32_MAX), WHOLE] | None = optional(
        f"an integer from -1 to {INT32_MAX}; -1 and 0 switch it off"
    )
    seed: Annotated[_Seed | None, BeforeValidator(_normalize_seed)] = optional(
        f"an integer from {-(2**63)} to {2**64 - 1}; -1 is none"
    )
    max_tokens: TokenBudget | None = optional(BUDGET)
    max_completion_tokens: TokenBudget | None = optional(BUDGET)
    stop: Stops | None = optional(STOPS)
    stop_token_ids: Annotated[list[TokenId], at_most(MAX_STOP_IDS)] | None = optional(
        f"a list of at most {MAX_STOP_IDS} token ids"
    )
    ignore_eos: Switch = None
    min_tokens: Annotated[int, Field(ge=0, le=INT32_MAX), WHOLE] | None = optional(f"an integer from 0 to {INT32_MAX}")
    min_p: Annotated[float, Field(ge=0, le=1)] | None = optional("a number from 0 to 1")
    logit_bias: Annotated[dict[str, Bias], Field(max_length=MAX_BIASES), BeforeValidator(_check_bias_count)] | None = (
        optional(f"an object of at most {MAX_BIASES} token ids in quotes, each with a number from -100 to 100")
    )
    presence_penalty: Penalty | None = optional("a number from -2 to 2")
    frequency_penalty: Penalty | None = optional("a number from -2 to 2")
    # Logits are divided by it, and must stay finite in FP32.
    repetition_penalty: Annotated[float, Field(ge=1e-30)] | None = optional("a number above 0, at least 1e-30")
    bad_words: Annotated[list[StopString], at_most(MAX_BAD_WORDS)] | None = optional(
        f"a list of at most {MAX_BAD_WORDS} strings of 1 to {MAX_STOP_CHARS} characters"
    )
    allowed_token_ids: Annotated[list[TokenId], at_most(MAX_IDS), Field(min_length=1)] | None = optional(
        f"a list of 1 to {MAX_IDS} token ids"
    )
    thinking_token_budget: ReasoningTokens = None
    stream: Switch = None
    stream_options: StreamOptions | None = optional('an object, for example {"include_usage": true}')
    response_format: ResponseFormat | None = optional('an object, for example {"type": "json_object"}')
    structured_outputs: Structure | None = optional('an object, for example {"regex": "[0-9]+"}')
    guided_json: _SchemaOrText | None = optional(_SCHEMA)
    guided_regex: _Regex = None
    guided_choice: _Choices = None
    guided_grammar: _Grammar = None
    guided_whitespace_pattern: _Regex = None
    include_stop_str_in_output: Switch = None
    skip_special_tokens: Switch = None
    return_tokens_as_token_ids: Switch = None
    truncate_prompt_tokens: Annotated[int, Field(ge=-1, le=INT32_MAX), WHOLE] | None = optional(
        "how many of the prompt's tokens to keep, or -1 for as many as fit"
    )
    truncation_side: TruncationSide | None = optional('"left" to keep the last tokens, or "right" to keep the first')
    priority: Priority = None
    cache_salt: CacheSalt = None
    dspark_speculate: Switch = None
    dspark_lane: Literal["auto", "ratio", "match", "greedy"] | None = optional('"auto", "ratio", "match" or "greedy"')
    # Accepted without effect.
    user: object = None
    metadata: object = None
    store: object = None
    service_tier: object = None
    safety_identifier: object = None
    prompt_cache_key: object = None

    def check_combinations(self) -> None:
        """Raise ApiError 400 for values that are each in range, but cannot be served."""
        if self.stream_options is not None and not self.stream:
            raise bad_request("stream_options: only allowed with stream=true", "stream_options")
        if self.truncate_prompt_tokens == 0:
            raise bad_request("truncate_prompt_tokens: keep 1 token or more, or send -1", "truncate_prompt_tokens")

    def truncated_side(self) -> TruncationSide | None:
        """Return the side from which a long prompt is cut, or None if the request allows no cut."""
        return None if self.truncate_prompt_tokens is None else self.truncation_side or "left"

    def stops(self) -> Sequence[str]:
        return self.stop or ()

    def requested_max_tokens(self) -> int | None:
        """Return the request's limit on generated tokens, under whichever name it has, or None without a limit."""
        return self.max_completion_tokens or self.max_tokens

    def reasoning_token_limit(self) -> int | None:
        return self.thinking_token_budget

    def choice_counts(self) -> tuple[int, int]:
        """Return how many choices per prompt are returned (`n`) and how many are generated (`best_of`)."""
        return 1, 1

    def wants_progress(self) -> bool:
        """Return whether the answer is a stream that shows the progress of its prefill."""
        return False

    def top_count(self) -> int | None:
        """Return the number of top logprobs for each generated token, or None without logprobs."""
        return None

    def prompt_top_count(self) -> int | None:
        """Return the number of top logprobs for each prompt token, or None without prompt logprobs."""
        return None

    def extra_logprob_ids(self) -> Sequence[int]:
        """Return the ids whose logprobs are reported at each position, in place of the top logprobs."""
        return ()

    def answer_formats(self) -> list[AnswerFormat]:
        """Return each format that the request names. An API may have a field of its own beside `response_format`."""
        if (response_format := self.response_format) is None:
            return []
        named_schema = response_format.json_schema or NamedSchema()
        strict = bool(named_schema.strict)
        if response_format.bare_schema and named_schema.json_schema is None:
            return [AnswerFormat("response_format.schema", response_format.type, response_format.bare_schema, strict)]
        path = "response_format.json_schema.schema" if response_format.type == "json_schema" else "response_format"
        return [AnswerFormat(path, response_format.type, named_schema.json_schema, strict)]


class ChoiceFields(GenerationFields):
    """What the two routes accept whose answers have `choices`."""

    n: ChoiceCount = None
    best_of: ChoiceCount = None
    echo: Switch = None
    prompt_logprobs: TopCount = None
    logprob_token_ids: Annotated[list[TokenId], at_most(MAX_NAMED_TOKENS)] | None = optional(
        f"a list of at most {MAX_NAMED_TOKENS} token ids"
    )
    return_token_ids: Switch = None
    return_progress: Switch = None
    dspark_token_origins: Switch = None

    def check_combinations(self) -> None:
        super().check_combinations()
        n, best_of = self.choice_counts()
        if best_of < n:
            raise bad_request(f"best_of: give at least n, which is {n}", "best_of")
        if best_of > n and self.stream:
            message = "best_of: the best choices are known only at the end; remove it, or send stream=false"
            raise bad_request(message, "best_of")
        if self.requested_max_tokens() == 0 and not self.echo and self.prompt_logprobs is None:
            raise bad_request("max_tokens: give 1 or more; 0 needs echo or prompt_logprobs", "max_tokens")
        if self.logprob_token_ids and self.top_count() is None:
            raise bad_request("logprob_token_ids: only allowed with logprobs", "logprob_token_ids")

    def choice_counts(self) -> tuple[int, int]:
        return self.n or 1, self.best_of or self.n or 1

    def wants_progress(self) -> bool:
        return bool(self.stream and self.return_progress)

    def prompt_top_count(self) -> int | None:
        return self.prompt_logprobs

    def extra_logprob_ids(self) -> Sequence[int]:
        return self.logprob_token_ids or ()
