"""The request bodies of OpenAI's routes and of the tokenizer's, as pydantic models.

They have the types and ranges of every parameter that is honoured or accepted without effect. What they share with the
other APIs is in `field_types`, `generation_fields` and `chat_fields`.

`optional(text)` declares a field that defaults to None, and whose error message is "give <text>". `Switch` is an
optional boolean, `Text` an optional string, and `TopCount` a number of top logprobs.
"""

from typing import Annotated, Literal

from pydantic import Field, SkipValidation

from dspark_spark.requests.chat_fields import Messages, Prediction, TemplateFields
from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.field_types import (
    BUDGET,
    MAX_IDS,
    MESSAGES,
    MODEL,
    WHOLE,
    BudgetOrZero,
    CacheSalt,
    ClosedModel,
    Count,
    ModelName,
    Priority,
    ReasoningTokens,
    StrictModel,
    Switch,
    Text,
    TokenId,
    TopCount,
    at_most,
    optional,
    require_agreement,
)
from dspark_spark.requests.generation_fields import ChoiceFields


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

    def check_combinations(self) -> None:
        super().check_combinations()
        if self.top_logprobs and not self.logprobs:
            raise bad_request("top_logprobs: only allowed with logprobs=true", "top_logprobs")

    def reasoning_token_limit(self) -> int | None:
        counts = [self.thinking_token_budget, self.reasoning_budget_tokens, self.thinking_budget_tokens]
        for option in self.reasoning_options().values():
            counts += [option.budget_tokens, option.max_tokens]
        return next((count for count in counts if count is not None), None)

    def top_count(self) -> int | None:
        return (len(self.extra_logprob_ids()) or self.top_logprobs or 0) if self.logprobs else None


class CompletionRequest(ChoiceFields):
    """Body of POST /v1/completions."""

    # `prompts.py` checks it, and names the element that is wrong.
    prompt: Annotated[
        SkipValidation[str | list[int] | list[str | list[int]]],
        Field(description="a string, a list of strings, or token ids"),
    ]
    max_tokens: BudgetOrZero | None = optional(f"{BUDGET}, or 0 with echo")
    suffix: Text = None
    logprobs: TopCount = None
    add_special_tokens: Switch = None

    def check_combinations(self) -> None:
        super().check_combinations()
        if self.logprob_token_ids and self.echo:
            message = "logprob_token_ids: they are read only for generated tokens; remove echo"
            raise bad_request(message, "logprob_token_ids")

    def top_count(self) -> int | None:
        return None if self.logprobs is None else len(self.extra_logprob_ids()) or self.logprobs

    def prompt_top_count(self) -> int | None:
        if self.echo and self.logprobs is not None:
            return max(self.logprobs, self.prompt_logprobs or 0)
        return self.prompt_logprobs


class TokenizeRequest(TemplateFields):
    """Body of POST /tokenize: either `prompt` or `messages`."""

    model: ModelName | None = optional(MODEL)
    prompt: Text = None
    messages: Messages | None = optional(MESSAGES)
    cache_salt: CacheSalt = None


class DetokenizeRequest(StrictModel):
    """Body of POST /detokenize."""

    model: ModelName | None = optional(MODEL)
    tokens: Annotated[list[TokenId], at_most(MAX_IDS), Field(description=f"a list of at most {MAX_IDS} token ids")]
    skip_special_tokens: Switch = None


class LabelFields(StrictModel):
    """What the routes for decisions and for search all accept."""

    model: ModelName | None = optional(MODEL)
    priority: Priority = None
    cache_salt: CacheSalt = None


class SearchFields(LabelFields, ClosedModel):
    """What the routes for embeddings and for reranking all accept. The fields declared here have no effect."""

    user: Text = None
    request_id: Text = None
    drop_params: Switch = None  # RAGFlow always sends it, in case the server is LiteLLM's proxy


class EmbeddingRequest(SearchFields):
    """Body of POST /v1/embeddings."""

    advice = 'if the model needs a prefix such as "query: ", begin each text with it; /docs lists the fields'

    # `http/embeddings/inputs.py` checks it, and names the element that is wrong.
    input: Annotated[
        SkipValidation[str | list[int] | list[str | list[int]]],
        Field(description="a string, a list of strings, or token ids"),
    ]
    encoding_format: Literal["float", "base64"] | None = optional('"float" or "base64"')
    dimensions: Annotated[Count, WHOLE] | None = optional(
        "a positive integer, at most the model's own size, or 0 for all"
    )
    truncate_prompt_tokens: Annotated[int, Field(ge=-1), WHOLE] | None = optional(
        "how many tokens of each input to keep, or -1 for as many as fit"
    )
    truncation_side: Literal["left", "right"] | None = optional('"right" to cut the end, or "left" the beginning')
    add_special_tokens: Switch = None
    normalize: Switch = None
    normalized: Switch = None
    use_activation: Switch = None
    embd_normalize: Literal[-1, 2] | None = optional("2 for vectors of length 1, or -1 for unscaled ones")

    def read_normalization(self) -> bool | None:
        """Return whether the vectors are to have length 1, or None to leave it to the model. Raises ApiError 400."""
        return require_agreement(
            normalize=self.normalize,
            normalized=self.normalized,
            use_activation=self.use_activation,
            embd_normalize=None if self.embd_normalize is None else self.embd_normalize == 2,
        )
