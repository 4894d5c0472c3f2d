"""The parameters of a generation. They become the fields of an HTTP request, and the engine validates them there."""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, Literal, NotRequired, Self, TypedDict


class TextPrompt(TypedDict):
    """A prompt that is given as a text."""

    prompt: str


class TokensPrompt(TypedDict):
    """A prompt that is given as token ids. A text beside them only labels the result."""

    prompt_token_ids: list[int]
    prompt: NotRequired[str]


@dataclass(kw_only=True)
class StructuredOutputsParams:
    """A constraint on the generated text. Give exactly one of the first five fields."""

    json: Mapping[str, Any] | str | type | None = None
    """A JSON schema, or a pydantic model."""
    json_object: bool | None = None
    regex: str | None = None
    choice: Sequence[str] | None = None
    grammar: str | None = None
    """A grammar in GBNF or Lark."""
    whitespace_pattern: str | None = None

    def to_request_field(self) -> dict[str, Any]:
        fields = _given_fields(self)
        if make_schema := getattr(self.json, "model_json_schema", None):
            fields["json"] = make_schema()
        return fields


@dataclass(kw_only=True)
class SamplingParams:
    """The sampling parameters, which mean what they do in the HTTP API. None stands for the model's default."""

    n: int = 1
    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    min_p: float | None = None
    seed: int | None = None
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    repetition_penalty: float | None = None
    max_tokens: int | Literal["auto"] | None = "auto"
    """The limit on generated tokens. None means the rest of the context, and "auto" is 16 except in a chat."""
    min_tokens: int | None = None
    stop: str | Sequence[str] | None = None
    stop_token_ids: Sequence[int] | None = None
    include_stop_str_in_output: bool | None = None
    ignore_eos: bool | None = None
    skip_special_tokens: bool | None = None
    spaces_between_special_tokens: bool | None = None
    """vLLM's switch, which has no effect: dspark never inserts a space that the model has not generated."""
    detokenize: bool = True
    """If this is False, results have an empty `text` and no `decoded_token`."""
    logit_bias: Mapping[int, float] | None = None
    allowed_token_ids: Sequence[int] | None = None
    bad_words: Sequence[str] | None = None
    logprobs: int | None = None
    """The number of likeliest tokens whose logprobs are returned at each position, beside the chosen token's."""
    prompt_logprobs: int | None = None
    truncate_prompt_tokens: int | None = None
    thinking_token_budget: int | None = None
    structured_outputs: StructuredOutputsParams | None = None
    extra_args: Mapping[str, Any] | None = None
    """Any further fields of the HTTP API, such as `{"dspark_speculate": False}`."""

    def clone(self) -> Self:
        return deepcopy(self)

    def to_request_fields(self, *, is_chat: bool) -> dict[str, Any]:
        """Return the fields of a request to the chat route or the completions route."""
        fields = _given_fields(self)
        fields.pop("detokenize", None)
        fields.pop("spaces_between_special_tokens", None)
        if self.max_tokens is None:
            fields["max_tokens"] = -1  # the HTTP API's value for the rest of the context
        elif self.max_tokens == "auto":
            del fields["max_tokens"]
        if isinstance(self.structured_outputs, StructuredOutputsParams):
            fields["structured_outputs"] = self.structured_outputs.to_request_field()
        if is_chat and self.logprobs is not None:
            fields.update(logprobs=True, top_logprobs=self.logprobs)
        extra_args = fields.pop("extra_args", {})
        return {**fields, **extra_args}


def _given_fields(params: object) -> dict[str, Any]:
    return {name: value for name, value in vars(params).items() if value is not None}
