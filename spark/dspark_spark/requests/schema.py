"""The request bodies, as pydantic models.

Purpose: types and ranges of every parameter that is honoured or accepted without effect.
Invariants: strict types (no "0.5" for 0.5, no true for 1); null means "not given"; limits hold before any
work is done; the description of each field says what it takes, and is what a client is told.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, SkipValidation
from pydantic_core import from_json

from dspark_spark.requests.errors import bad_request

NAME = r"[A-Za-z0-9_.:/-]{1,128}"
"""A function's name; JSON writes these characters as they are."""
MAX_STOPS = 16
MAX_STOP_CHARS = 1024
MAX_STOP_IDS = 256
MAX_BIASES = 1024
MAX_BAD_WORDS = 256
MAX_BREAKERS = 64
MAX_MESSAGES = 4096
MAX_TOOLS = 2**15  # more than a grammar can have; while a list is validated, all streams wait
MAX_CHOICES = 128
MAX_TOP = 20
MAX_IDS = 2**18  # as many as the largest vocabularies have, and more than any context

_INT32_MAX = 2**31 - 1


def _as_stops(value: object) -> object:
    """An empty string is what a form sends for none."""
    stops = [value] if isinstance(value, str) else value
    return [stop for stop in stops if stop != ""] if isinstance(stops, list) else stops


def _seed(value: object) -> object:
    """-1 is how clients of vLLM and llama.cpp ask for none."""
    return None if value == -1 else value


def as_text(value: object) -> str | None:
    """Some clients keep as a value what the API has as JSON in a string."""
    if value is None or isinstance(value, str):
        return value
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _whole(value: object) -> object:
    """JSON has one kind of number: 16.0 is 16."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _limit(value: object) -> object:
    """-1 is how llama.cpp's clients ask for no limit."""
    return _INT32_MAX if value == -1 else _whole(value)


def _parsed(value: object) -> object:
    return from_json(value, allow_inf_nan=False) if isinstance(value, str) else value


def as_mode(value: object) -> object:
    return {"type": value} if isinstance(value, str) else value


_WHOLE = BeforeValidator(_whole)
"""A validator that accepts 16.0 as 16. It must come after the bounds, or the OpenAPI document would lack them."""

TokenId = Annotated[int, Field(ge=0, le=_INT32_MAX), _WHOLE]
_Positive = Annotated[int, Field(ge=1, le=_INT32_MAX)]
_Count = Annotated[int, Field(ge=0, le=_INT32_MAX)]
TokenBudget = Annotated[_Positive, BeforeValidator(_limit, json_schema_input_type=_Positive | Literal[-1])]
_BudgetOrZero = Annotated[_Count, BeforeValidator(_limit, json_schema_input_type=_Count | Literal[-1])]
StopString = Annotated[str, Field(min_length=1, max_length=MAX_STOP_CHARS)]
Penalty = Annotated[float, Field(ge=-2, le=2)]
Bias = Annotated[float, Field(ge=-100, le=100)]
ModelName = Annotated[str, Field(max_length=256)]
Switch = Annotated[bool | None, Field(description="true or false")]
Text = Annotated[str | None, Field(description="a string")]
CacheSalt = Annotated[
    Annotated[str, Field(max_length=1024)] | None, Field(description="a string of at most 1024 characters")
]
TopCount = Annotated[
    Annotated[int, Field(ge=0, le=MAX_TOP), _WHOLE] | None, Field(description=f"an integer from 0 to {MAX_TOP}")
]
ChoiceCount = Annotated[
    Annotated[int, Field(ge=1, le=MAX_CHOICES), _WHOLE] | None, Field(description=f"an integer from 1 to {MAX_CHOICES}")
]
Variables = Annotated[dict[str, Any] | None, Field(description='an object, for example {"enable_thinking": false}')]
# `messages.py` checks it: its errors name the part, where pydantic's would name every member of the union.
Content = Annotated[
    SkipValidation[str | list[dict[str, Any]] | None], Field(description="a string or a list of content parts")
]
Mode = Literal["auto", "none", "required"]
Name = Annotated[str, Field(pattern=f"^{NAME}$")]
NAMING = "a name of 1 to 128 letters, digits and _ . : / -"
ToolType = Annotated[str, Field(description='"function" or "custom"; a tool of another type is ignored')]
Effort = Annotated[
    str | None,
    AfterValidator(lambda effort: "none" if effort == "off" else effort),
    Field(description='a string; "none" or "off" switches reasoning off, and an effort such as "low" limits it'),
]
ReasoningTokens = Annotated[
    Annotated[int, Field(ge=-1, le=_INT32_MAX), _WHOLE] | None,
    Field(description=f"a number of reasoning tokens, from 0 to {_INT32_MAX}, or -1 for no limit"),
]
Verbosity = Annotated[str | None, Field(description='a string; any but "medium" is ignored')]
FormatType = Annotated[
    Literal["text", "json_object", "json_schema"], Field(description='"text", "json_object" or "json_schema"')
]
_Stop = Annotated[str, Field(max_length=MAX_STOP_CHARS)]
_Stops = Annotated[list[_Stop], Field(max_length=MAX_STOPS)]
Stops = Annotated[_Stops, BeforeValidator(_as_stops, json_schema_input_type=_Stop | _Stops)]
STOPS = f"a string of at most {MAX_STOP_CHARS} characters, or a list of at most {MAX_STOPS} of them"
Arguments = Annotated[
    str | None,
    BeforeValidator(as_text, json_schema_input_type=str | dict[str, Any] | None),
    Field(description="a JSON object, in a string or not"),
]
_Seed = Annotated[int, Field(ge=-(2**63), lt=2**64), _WHOLE]
_SchemaOrText = Annotated[dict[str, Any], BeforeValidator(_parsed, json_schema_input_type=dict[str, Any] | str)]
_Regex = Annotated[str | None, Field(description="a regular expression")]
_Grammar = Annotated[str | None, Field(description="a grammar in GBNF or Lark")]
_Choices = Annotated[list[str] | None, Field(min_length=1, description="a list of one or more strings")]
_BreakerList = Annotated[list[str], Field(max_length=MAX_BREAKERS)]
_Breakers = Annotated[_BreakerList, BeforeValidator(_parsed, json_schema_input_type=_BreakerList | str)]
_Window = Annotated[_BudgetOrZero | None, Field(description="a number of tokens, 0 for off, or -1 for all")]
_Probability = Annotated[Annotated[float, Field(ge=0, le=1)] | None, Field(description="a number from 0 to 1")]

BUDGET = f"an integer from 1 to {_INT32_MAX}, or -1 for the rest of the context"
TOOLS = f"a list of at most {MAX_TOOLS} functions"
FEW_ENOUGH = Field(max_length=MAX_TOOLS)
_SCHEMA = "a JSON schema"
MODEL = "the model's name, a string of at most 256 characters"
MESSAGES = f"a list of 1 to {MAX_MESSAGES} objects, each with a role and a content"


def optional(allowed: str) -> Any:
    """A field that may be left out; `allowed` is what a refusal tells the client to give."""
    return Field(default=None, description=allowed)


class AnswerFormat(NamedTuple):
    """The required format of the answer. `path` locates the schema in the request, for error messages."""

    path: str
    type: str
    schema: dict[str, Any] | None
    strict: bool = False


class StrictModel(BaseModel):
    """Strict types; unknown fields are kept apart."""

    # A validator is built at its first use, since a server seldom gets requests of every API.
    model_config = ConfigDict(strict=True, extra="allow", frozen=True, allow_inf_nan=False, defer_build=True)
    lenient_fields: ClassVar[frozenset[str]] = frozenset()
    """The fields for which the endpoint ignores a wrong value, as it ignores an unknown field."""


class StreamOptions(StrictModel):
    """`include_obfuscation` is accepted without effect."""

    include_usage: Switch = None
    include_obfuscation: Switch = None
    continuous_usage_stats: Switch = None


class Prediction(StrictModel):
    """Text that much of the answer is expected to be. It changes the speed, and never the answer."""

    type: Annotated[Literal["content"], Field(description='"content"')]
    content: Content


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


class Structure(StrictModel):
    """vLLM's way to constrain the text: one of the first five fields."""

    json_schema: _SchemaOrText | None = Field(default=None, alias="json", description=_SCHEMA)
    json_object: Switch = None
    regex: _Regex = None
    choice: _Choices = None
    grammar: _Grammar = None
    whitespace_pattern: _Regex = None


class LlamaCppFields(StrictModel):
    """The sampling fields of llama.cpp's server, which front ends send to any server."""

    n_predict: Annotated[int, Field(ge=-1, lt=2**31)] | None = optional("a number of tokens, or -1 for the default")
    repeat_penalty: Annotated[float, Field(ge=1e-30)] | None = optional("a number above 0, at least 1e-30")
    repeat_last_n: _Window = None
    dry_multiplier: float | None = optional("a number; 0 switches DRY off")
    dry_base: Annotated[float, Field(ge=1)] | None = optional("a number of at least 1")
    dry_allowed_length: Annotated[_Count, _WHOLE] | None = optional(f"an integer from 0 to {_INT32_MAX}")
    dry_penalty_last_n: _Window = None
    dry_sequence_breakers: _Breakers | None = optional(f"a list of at most {MAX_BREAKERS} strings")
    top_n_sigma: float | None = optional("a number; 0 or less switches it off")
    xtc_probability: _Probability = None
    xtc_threshold: _Probability = None


class GenerationFields(LlamaCppFields):
    """What all generating routes accept; docs/reference/http-parameters.md has the meaning of each field."""

    lenient_fields = frozenset(LlamaCppFields.model_fields)

    model: ModelName | None = optional(MODEL)
    temperature: Annotated[float, Field(ge=0, le=2)] | None = optional("a number from 0 to 2")
    top_p: Annotated[float, Field(ge=0, le=1)] | None = optional("a number from 0 to 1")
    top_k: Annotated[int, Field(ge=-1, le=_INT32_MAX), _WHOLE] | None = optional(
        f"an integer from -1 to {_INT32_MAX}; -1 and 0 switch it off"
    )
    seed: Annotated[_Seed | None, BeforeValidator(_seed)] = optional(
        f"an integer from {-(2**63)} to {2**64 - 1}; -1 is none"
    )
    max_tokens: TokenBudget | None = optional(BUDGET)
    max_completion_tokens: TokenBudget | None = optional(BUDGET)
    stop: Stops | None = optional(STOPS)
    stop_token_ids: Annotated[list[TokenId], Field(max_length=MAX_STOP_IDS)] | None = optional(
        f"a list of at most {MAX_STOP_IDS} token ids"
    )
    ignore_eos: Switch = None
    min_tokens: Annotated[int, Field(ge=0, le=_INT32_MAX), _WHOLE] | None = optional(
        f"an integer from 0 to {_INT32_MAX}"
    )
    min_p: Annotated[float, Field(ge=0, le=1)] | None = optional("a number from 0 to 1")
    logit_bias: Annotated[dict[str, Bias], Field(max_length=MAX_BIASES)] | None = optional(
        f"an object of at most {MAX_BIASES} token ids in quotes, each with a number from -100 to 100"
    )
    presence_penalty: Penalty | None = optional("a number from -2 to 2")
    frequency_penalty: Penalty | None = optional("a number from -2 to 2")
    # Logits are divided by it, and must stay finite in FP32.
    repetition_penalty: Annotated[float, Field(ge=1e-30)] | None = optional("a number above 0, at least 1e-30")
    bad_words: Annotated[list[StopString], Field(max_length=MAX_BAD_WORDS)] | None = optional(
        f"a list of at most {MAX_BAD_WORDS} strings of 1 to {MAX_STOP_CHARS} characters"
    )
    allowed_token_ids: Annotated[list[TokenId], Field(min_length=1, max_length=MAX_IDS)] | None = optional(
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
    truncate_prompt_tokens: Annotated[int, Field(ge=-1, le=_INT32_MAX), _WHOLE] | None = optional(
        "how many of the prompt's last tokens to keep, or -1 for as many as fit"
    )
    priority: Annotated[int, Field(ge=-_INT32_MAX, le=_INT32_MAX), _WHOLE] | None = optional(
        f"an integer from {-_INT32_MAX} to {_INT32_MAX}; lower runs first"
    )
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

    def check_together(self) -> None:
        """Raise ApiError 400 for values that are each in range, but cannot be served."""
        if self.stream_options is not None and not self.stream:
            raise bad_request("stream_options: only allowed with stream=true", "stream_options")
        if self.truncate_prompt_tokens == 0:
            raise bad_request("truncate_prompt_tokens: keep 1 token or more, or send -1", "truncate_prompt_tokens")

    def stops(self) -> Sequence[str]:
        return self.stop or ()

    def asked_tokens(self) -> int | None:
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
        """How many of the likeliest tokens are shown beside each generated one; None without logprobs."""
        return None

    def prompt_top_count(self) -> int | None:
        """The same for the prompt's tokens."""
        return None

    def answer_format(self) -> AnswerFormat:
        given = self.response_format or ResponseFormat(type="text")
        path = "response_format.json_schema.schema" if given.type == "json_schema" else "response_format"
        named = given.json_schema or NamedSchema()
        return AnswerFormat(path, given.type, named.json_schema, bool(named.strict))


class ChoiceFields(GenerationFields):
    """What the two routes accept whose answers have `choices`."""

    lenient_fields = GenerationFields.lenient_fields | {"return_progress"}

    n: ChoiceCount = None
    best_of: ChoiceCount = None
    echo: Switch = None
    prompt_logprobs: TopCount = None
    return_token_ids: Switch = None
    return_progress: Switch = None
    dspark_token_origins: Switch = None

    def check_together(self) -> None:
        super().check_together()
        n, best_of = self.choice_counts()
        if best_of < n:
            raise bad_request(f"best_of: give at least n, which is {n}", "best_of")
        if best_of > n and self.stream:
            message = "best_of: the best choices are known only at the end; remove it, or send stream=false"
            raise bad_request(message, "best_of")
        if self.asked_tokens() == 0 and not self.echo and self.prompt_logprobs is None:
            raise bad_request("max_tokens: give 1 or more; 0 needs echo or prompt_logprobs", "max_tokens")

    def choice_counts(self) -> tuple[int, int]:
        return self.n or 1, self.best_of or self.n or 1

    def wants_progress(self) -> bool:
        return bool(self.stream and self.return_progress)

    def prompt_top_count(self) -> int | None:
        return self.prompt_logprobs


class FunctionName(StrictModel):
    """Names a function."""

    name: Annotated[Name, Field(description=NAMING)]


class Function(FunctionName):
    """A function that the model may call. With `strict`, a schema that cannot be enforced whole is refused."""

    description: Text = None
    parameters: dict[str, Any] | None = optional("the JSON schema of an object")
    strict: Switch = None


class CustomTool(FunctionName):
    """A tool that takes one free text."""

    description: Text = None
    format: dict[str, Any] | None = optional('an object, for example {"type": "text"}')


class Tool(StrictModel):
    """One entry of `tools`."""

    type: ToolType = "function"
    function: Function | None = optional("an object with name, description and parameters")
    custom: CustomTool | None = optional("an object with name, description and format")


class ToolMode(StrictModel):
    """Whether the model must call."""

    type: Annotated[
        Literal[Mode, "function", "custom", "allowed_tools"],
        Field(
            description='"auto", "none", "required", or an object of the type "function", "custom" or "allowed_tools"'
        ),
    ]


class AllowedTools(StrictModel):
    """The prompt lists all tools, and only these may be called."""

    mode: Annotated[Literal["auto", "required"], Field(description='"auto" or "required"')]
    tools: Annotated[list[Tool], FEW_ENOUGH, Field(description=TOOLS)]


class ToolChoice(ToolMode):
    """How the model may use tools. The types "function" and "custom" name the one to call."""

    function: FunctionName | None = optional('{"name": NAME}')
    custom: FunctionName | None = optional('{"name": NAME}')
    allowed_tools: AllowedTools | None = optional("an object with mode and tools")


class CalledFunction(StrictModel):
    """What was called. Any name will do: another server may have let the model make one up."""

    name: Text = None
    arguments: Arguments = None


class CalledCustom(StrictModel):
    """What a custom tool was given."""

    name: Text = None
    input: Arguments = None


class EarlierCall(StrictModel):
    """A call in the history."""

    id: Text = None
    type: Literal["function", "custom"] | None = optional('"function" or "custom"')
    function: CalledFunction | None = optional("an object with name and arguments")
    custom: CalledCustom | None = optional("an object with name and input")


class MessageFields(StrictModel):
    """What a message may have in all three APIs. `images` is Ollama's way to attach them."""

    images: object = optional("a list of images, each in base64 or as a data URL")


class Message(MessageFields):
    """One message of a conversation."""

    role: Annotated[
        Literal["system", "developer", "user", "assistant", "tool"],
        Field(description='"system", "developer", "user", "assistant" or "tool"'),
    ]
    content: Content = None
    name: Text = None
    tool_calls: list[EarlierCall] | None = optional("a list of calls, each with an id and a function")
    tool_call_id: Text = None
    reasoning: Text = None
    reasoning_content: Text = None


Messages = Annotated[list[Message], Field(min_length=1, max_length=MAX_MESSAGES, description=MESSAGES)]


class ThinkingWish(StrictModel):
    """The reasoning options of DeepSeek, GLM, OpenRouter and Ollama."""

    type: Annotated[str | None, Field(description='"enabled" or "disabled"')] = None
    enabled: Switch = None
    effort: Effort = None
    budget_tokens: ReasoningTokens = None
    max_tokens: ReasoningTokens = None


_SWITCH_WORDS = {
    **dict.fromkeys(("false", "0", "off", "no", "none", "disabled"), False),
    **dict.fromkeys(("true", "1", "on", "yes", "enabled"), True),
    **dict.fromkeys(("", "auto", "default")),
}
"""The words that switch reasoning on or off. Any other word is an effort level, and turns it on."""


def _as_reasoning_option(value: object) -> object:
    if isinstance(value, (str, int)) and (word := str(value).lower()) in _SWITCH_WORDS:
        return {"enabled": _SWITCH_WORDS[word]}
    return {"effort": value} if isinstance(value, str) else value


_ReasoningOption = Annotated[
    Annotated[ThinkingWish, BeforeValidator(_as_reasoning_option, json_schema_input_type=bool | str | ThinkingWish)]
    | None,
    Field(description='true, false, an effort such as "low", or an object such as {"type": "disabled"}'),
]


class TemplateFields(StrictModel):
    """What shapes a conversation's prompt, besides its messages."""

    tools: Annotated[list[Tool], FEW_ENOUGH] | None = optional(TOOLS)
    tool_choice: Annotated[ToolChoice, BeforeValidator(as_mode, json_schema_input_type=Mode | ToolChoice)] | None = (
        optional('"auto", "none", "required" or {"type": "function", "function": {"name": NAME}}')
    )
    parallel_tool_calls: Switch = None
    add_generation_prompt: Switch = None
    continue_final_message: Switch = None
    add_special_tokens: Switch = None
    chat_template_kwargs: Variables = None
    reasoning_effort: Effort = None
    enable_thinking: _ReasoningOption = None
    thinking: _ReasoningOption = None
    reasoning: _ReasoningOption = None
    think: _ReasoningOption = None
    verbosity: Verbosity = None

    def reasoning_options(self) -> dict[str, ThinkingWish]:
        given = {name: getattr(self, name) for name in ("enable_thinking", "thinking", "reasoning", "think")}
        return {name: option for name, option in given.items() if option is not None}

    def requested_reasoning(self) -> tuple[bool | None, tuple[str, str | None]]:
        """Return whether to reason, where any "no" wins, and the field path and value of the reasoning effort."""
        reasoning_options = self.reasoning_options()
        efforts = [
            ("reasoning_effort", self.reasoning_effort),
            *((name, one.effort) for name, one in reasoning_options.items()),
        ]
        votes = [one.enabled for one in reasoning_options.values()]
        votes += [_SWITCH_WORDS.get(one.type, True) for one in reasoning_options.values() if one.type is not None]
        votes += [effort != "none" for _, effort in efforts if effort is not None]
        enable_reasoning = min((one for one in votes if one is not None), default=None)
        return enable_reasoning, next((one for one in efforts if one[1] is not None), efforts[0])


class ChatRequest(TemplateFields, ChoiceFields):
    """Body of POST /v1/chat/completions."""

    messages: Messages
    include_reasoning: Switch = None
    thinking_budget_tokens: ReasoningTokens = None
    reasoning_budget_tokens: ReasoningTokens = None
    logprobs: Switch = None
    top_logprobs: TopCount = None
    prediction: Prediction | None = optional('an object such as {"type": "content", "content": "the expected text"}')
    dspark_chat: Switch = None

    def check_together(self) -> None:
        super().check_together()
        if self.top_logprobs and not self.logprobs:
            raise bad_request("top_logprobs: only allowed with logprobs=true", "top_logprobs")

    def reasoning_token_limit(self) -> int | None:
        counts = [self.thinking_token_budget, self.reasoning_budget_tokens, self.thinking_budget_tokens]
        counts += [
            count for option in self.reasoning_options().values() for count in (option.budget_tokens, option.max_tokens)
        ]
        return next((count for count in counts if count is not None), None)

    def top_count(self) -> int | None:
        return (self.top_logprobs or 0) if self.logprobs else None


class CompletionRequest(ChoiceFields):
    """Body of POST /v1/completions."""

    # `prompts.py` checks it, and names the element that is wrong.
    prompt: Annotated[
        SkipValidation[str | list[int] | list[str | list[int]]],
        Field(description="a string, a list of strings, or token ids"),
    ]
    max_tokens: _BudgetOrZero | None = optional(f"{BUDGET}, or 0 with echo")
    suffix: Text = None
    logprobs: TopCount = None
    add_special_tokens: Switch = None

    def top_count(self) -> int | None:
        return self.logprobs

    def prompt_top_count(self) -> int | None:
        if self.echo and self.logprobs is not None:
            return max(self.logprobs, self.prompt_logprobs or 0)
        return self.prompt_logprobs


class TokenizeRequest(TemplateFields):
    """Body of POST /tokenize: either `prompt` or `messages`."""

    lenient_fields = frozenset({"cache_salt"})

    model: ModelName | None = optional(MODEL)
    prompt: Text = None
    messages: Messages | None = optional(MESSAGES)
    cache_salt: CacheSalt = None


class DetokenizeRequest(StrictModel):
    """Body of POST /detokenize."""

    model: ModelName | None = optional(MODEL)
    tokens: Annotated[list[TokenId], Field(max_length=MAX_IDS, description=f"a list of at most {MAX_IDS} token ids")]


class EmbeddingRequest(StrictModel):
    """Body of POST /v1/embeddings. `user` is accepted without effect."""

    model: ModelName | None = optional(MODEL)
    # `http/embeddings/inputs.py` checks it, and names the element that is wrong.
    input: Annotated[
        SkipValidation[str | list[int] | list[str | list[int]]],
        Field(description="a string, a list of strings, or token ids"),
    ]
    encoding_format: Literal["float", "base64"] | None = optional('"float" or "base64"')
    dimensions: Annotated[_Positive, _WHOLE] | None = optional("a positive integer, at most the model's own size")
    user: Text = None
