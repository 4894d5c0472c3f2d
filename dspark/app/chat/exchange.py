"""Gets the terminal chat's answer to one question, in several requests if the context is full.

To make room, the oldest turns are *dropped*: they are no longer sent. That happens only once the server has refused the
prompt or has run out of context, so the client needs no tokenizer. A refusal is cheap, because it comes before any
forward pass. The server's web chat follows the same rules.
"""

import time
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing
from copy import replace

from msgspec import Struct, field

from dspark.app.chat import prefill_line
from dspark.app.chat.answer import AnswerPiece, ChatAnswer
from dspark.app.chat.client import ChatClient, ChatError
from dspark.app.chat.history import ChatHistory, HistoryTurn, UserQuestion
from dspark.app.chat.timing import AnswerStopwatch

_TOO_LONG_CODES = ("context_length_exceeded", "body_too_large")
_QUESTION_TOO_LONG = "This question is too long by itself. Shorten it, or start the model with a larger --max-context."
_CONVERSATION_TOO_LONG = (
    "The saved conversation does not fit. Start the model with a larger --max-context, or resume without a question: "
    "a chat drops its oldest turns."
)
_REASONING_RESTARTS = "\n\n[The context is full, so the reasoning begins again with fewer turns.]\n\n"


class ConversationTooLong(ChatError):
    """The earlier turns and the question exceed the context, and no turn may be dropped."""


class ChatExchange(Struct):
    """The requests that answer one question. Afterwards, `history` says which turns had to be dropped for it.

    Without `may_drop`, a conversation that does not fit raises `ConversationTooLong`.
    With `may_continue`, an answer that reaches the end of the context is continued after old turns are dropped.
    """

    client: ChatClient
    history: ChatHistory
    question: UserQuestion
    max_tokens: int | None
    may_drop: bool = True
    may_continue: bool = True
    shows_prefill: bool = True
    answer: ChatAnswer = field(default_factory=ChatAnswer)

    def stream(self, fields: Mapping[str, object]) -> Generator[AnswerPiece]:
        """Yield the answer's pieces, and collect them in `answer`. Every request gets `fields`. Raises ChatError."""
        if self.history.max_context:
            self._restore_turns_if_context_grew(self.client.max_context())
        dropped_before = self.history.dropped_turns
        yield from self._request_until_complete(fields)
        # Prefer the answer's context length: /v1/models only estimates it for a model that is not loaded yet.
        if max_context := self.answer.facts.get("max_model_len"):
            if self.history.dropped_turns > dropped_before:
                self.history = replace(self.history, max_context=max_context)
            else:
                self._restore_turns_if_context_grew(max_context)

    def history_with_answer(self) -> ChatHistory:
        """Return `history` with this question and its answer as the last turn."""
        return replace(self.history, turns=(*self.history.turns, HistoryTurn(self.question, self.answer.text)))

    def _request_until_complete(self, fields: Mapping[str, object]) -> Iterator[AnswerPiece]:
        """Send requests until the answer is complete, and drop old turns before each further request."""
        stopwatch = AnswerStopwatch(self.answer.timing, time.perf_counter())
        while True:
            try:
                yield from self._request(fields, stopwatch)
            except ChatError as error:
                if error.code not in _TOO_LONG_CODES:
                    raise
                if not self.history.sent_turns:
                    if self.answer.text:  # only its continuation was refused, so the answer stays cut off
                        return
                    raise ChatError(f"{error}\n{_QUESTION_TOO_LONG}") from None
                if not self.may_drop:
                    raise ConversationTooLong(f"{error}\n{_CONVERSATION_TOO_LONG}") from None
            else:
                if not self._should_continue():
                    return
                # The context may have ended inside a character, which the model then writes again.
                self.answer.text = self.answer.text.rstrip("\ufffd")
                if self.answer.reasoning and not self.answer.text:  # not every server can continue reasoning
                    yield AnswerPiece(_REASONING_RESTARTS, is_reasoning=True, is_drafted=False)
            self.history = self.history.drop_older_half(self.client.max_context())

    def _restore_turns_if_context_grew(self, max_context: int | None) -> None:
        earlier_context = self.history.max_context
        if earlier_context and (max_context or 0) > earlier_context:
            self.history = self.history.with_all_turns_sent()

    def _request(self, fields: Mapping[str, object], stopwatch: AnswerStopwatch) -> Iterator[AnswerPiece]:
        messages = [*self.history.as_messages(), self.question.as_message()]
        body = {**fields, "messages": messages}
        if self.answer.text:
            messages.append({"role": "assistant", "content": self.answer.text})
            body["continue_final_message"] = True
        if self.max_tokens:
            body["max_tokens"] = self.max_tokens - self.answer.tokens
        if self.shows_prefill and prefill_line.can_draw(is_within_answer=bool(self.answer.text)):
            body["return_progress"] = True
        with closing(self.client.stream(body)) as events, closing(prefill_line.PrefillLine()) as line:
            for event in events:
                stopwatch.follow(event, time.perf_counter())
                line.follow(event)
                yield from self.answer.add_event(event)

    def _should_continue(self) -> bool:
        """Return whether the answer was cut off by the end of the context alone, and a drop can make room."""
        if not (self.may_continue and self.answer.is_cut and self.history.sent_turns):
            return False
        if self.answer.tokens == self.max_tokens:
            return False
        if self.answer.facts:
            return bool(self.answer.facts["is_context_full"])
        max_context = self.client.max_context()  # only dspark's servers send `facts`
        return max_context is not None and self.answer.context_tokens >= max_context
