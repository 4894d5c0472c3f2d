"""The turns of a conversation, and which of them the model still sees.

These classes are immutable, so a question that fails leaves the history as it was. Their fields are also the format of
a saved conversation: see `saved_format.py` before you change one.
"""

from collections.abc import Iterator
from copy import replace
from dataclasses import dataclass
from typing import Any, NamedTuple

from dspark.app.chat.attachments import AttachedImage, TextFile

Message = dict[str, Any]

_CHARACTERS_PER_IMAGE = 2000
"""The length of a text that takes roughly as many tokens as an image."""


class Attachment(NamedTuple):
    """What images and text files have in common. `content` is empty if it is lost."""

    name: str
    digest: str
    content: str


@dataclass(frozen=True, slots=True)
class UserQuestion:
    """What the user has typed and attached."""

    text: str
    images: tuple[AttachedImage, ...] = ()
    files: tuple[TextFile, ...] = ()

    @property
    def text_with_files(self) -> str:
        return "\n\n".join([*(file.as_markdown() for file in self.files if file.text), self.text])

    def as_message(self) -> Message:
        """Build the user's message. Attachments come first, so that questions about them share a cached prefix."""
        parts = [{"type": "image_url", "image_url": {"url": image.url}} for image in self.images if image.url]
        if not parts:
            return {"role": "user", "content": self.text_with_files}
        return {"role": "user", "content": [*parts, {"type": "text", "text": self.text_with_files}]}


@dataclass(frozen=True, slots=True)
class HistoryTurn:
    """A question and its answer, without the reasoning."""

    question: UserQuestion
    answer: str

    @property
    def size_characters(self) -> int:
        return len(self.question.text_with_files) + len(self.answer) + _CHARACTERS_PER_IMAGE * len(self.question.images)


@dataclass(frozen=True, slots=True)
class ChatHistory:
    """The system prompt and all turns so far.

    The first `dropped_turns` are no longer sent, because they did not fit into a context of `max_context` tokens.
    """

    system: str | None = None
    turns: tuple[HistoryTurn, ...] = ()
    dropped_turns: int = 0
    max_context: int | None = None

    @property
    def sent_turns(self) -> tuple[HistoryTurn, ...]:
        """The turns that have not been dropped, and so are still sent to the model."""
        return self.turns[self.dropped_turns :]

    def as_messages(self) -> list[Message]:
        """Build the messages that precede the next question."""
        messages: list[Message] = [{"role": "system", "content": self.system}] if self.system else []
        for turn in self.sent_turns:
            messages += [turn.question.as_message(), {"role": "assistant", "content": turn.answer}]
        return messages

    def list_attachments(self) -> Iterator[Attachment]:
        for turn in self.turns:
            yield from (Attachment(image.path, image.digest, image.url) for image in turn.question.images)
            yield from (Attachment(file.name, file.digest, file.text) for file in turn.question.files)

    def without_last_turn(self) -> ChatHistory:
        turns = self.turns[:-1]
        return replace(self, turns=turns, dropped_turns=min(self.dropped_turns, len(turns)))

    def with_all_turns_sent(self) -> ChatHistory:
        """Return the history with its dropped turns restored."""
        return replace(self, dropped_turns=0, max_context=None)

    def drop_older_half(self, max_context: int | None) -> ChatHistory:
        """Return the history without the older half of the sent turns, of which there must be at least one.

        Every drop changes the start of the prompt, and so costs a prefill of all the rest. After a large drop, many
        turns hit the prefix cache again. The newest turn is dropped last: the next question usually refers to it.
        """
        sizes = [turn.size_characters for turn in self.sent_turns]
        half_size = sum(sizes) / 2
        drop_count = 1
        while drop_count < len(sizes) - 1 and sum(sizes[drop_count:]) > half_size:
            drop_count += 1
        return replace(self, dropped_turns=self.dropped_turns + drop_count, max_context=max_context)

    def describe_drop(self) -> str:
        turns = "turn" if self.dropped_turns == 1 else f"{self.dropped_turns} turns"
        return f"The context is full, so the model no longer sees the first {turns} of this conversation."
