"""Handles the request field `dspark_chat`, which dspark's terminal chat and web chat send with each question.

The field replaces separate requests for the model's properties. On a server of several models, such a request could
find the model unloaded, or load it a second time. So the server itself fills in the recommended sampling parameters,
and its answer includes the properties that the chat client needs.
"""

from collections.abc import Sequence

from msgspec import Struct

from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.documents import write_documents
from dspark_spark.chat.reasoning_switches import ReasoningSwitches
from dspark_spark.http.chunks import ChatFacts
from dspark_spark.http.generation import ChoiceState
from dspark_spark.http.settings import ChatAdvice
from dspark_spark.requests.prompts import Ids, require_tokens, text_prompt
from dspark_spark.requests.schema import ChatRequest
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import ServingTokenizer

BASE_MODEL_DEFAULT_TOKENS = 256
"""The default `max_tokens` for a base model, which seldom ends a text by itself."""


class OwnChat(Struct, frozen=True):
    """Completes a request from dspark's own chat clients. A base model is a model without a chat template."""

    advice: ChatAdvice
    max_context: int
    is_base_model: bool

    def add_sampling(self, fields: ChatRequest) -> ChatRequest:
        """Return the request with the advised sampling parameters that it lacks, unless it has a temperature."""
        if fields.temperature is not None:
            return fields
        missing_parameters = {
            name: value for name, value in self._choose_sampling(fields).items() if getattr(fields, name) is None
        }
        return fields.model_copy(update=missing_parameters)

    def _choose_sampling(self, fields: ChatRequest) -> dict[str, float]:
        enable_reasoning, _ = fields.requested_reasoning()
        is_enabled = ReasoningSwitches().is_enabled(enable_reasoning, fields.chat_template_kwargs or {})
        if is_enabled is None:  # the advice already follows the server's default
            return self.advice.sampling
        return self.advice.sampling_by_reasoning.get("on" if is_enabled else "off", self.advice.sampling)

    def describe(self, choices: Sequence[ChoiceState]) -> ChatFacts:
        """Return the answer's field `dspark_chat`."""
        cut_choices = [choice for choice in choices if choice.finish_reason == "length"]
        lengths = [len(choice.request.prompt_ids) + len(choice.token_ids) for choice in cut_choices]
        return ChatFacts(
            max_model_len=self.max_context,
            is_context_full=any(length >= self.max_context for length in lengths),
            is_base_model=self.is_base_model,
            note=self.advice.note,
        )


def encode_for_base_model(conversation: Conversation, tokenizer: ServingTokenizer, max_context: int) -> Ids:
    """Tokenize the messages as one text. Each begins a line, but an answer continues its question. Raises ApiError."""
    pieces: list[str] = []
    messages = conversation.messages
    if conversation.documents:
        messages = write_documents(messages, conversation.documents)
    for message in messages:
        if pieces and message["role"] != "assistant":
            pieces.append("\n")
        pieces.append(message["content"])
    ids = text_prompt(tokenizer, "".join(pieces), TextLimit(max_context, conversation.param))
    return require_tokens(ids, conversation.param)
