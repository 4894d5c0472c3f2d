"""A long chat history for benchmarks. Its answers are Python's own help texts, which every installation has.

A longer history begins with a shorter one, so a server computes each part once.
"""

from bisect import bisect_left
from collections.abc import Callable
from pydoc_data.topics import topics

from dspark.errors import UserError

Messages = list[dict[str, str]]
PAGE = 1200
"""Characters of an answer, at most."""


def _pages() -> dict[str, str]:
    """The beginning of each help text, by its heading."""
    pages: dict[str, str] = {}
    for text in topics.values():
        heading, *paragraphs = (" ".join(part.split()) for part in text.split("\n\n"))
        if heading.endswith("***") and len(page := "\n\n".join(paragraphs)) > PAGE // 2:
            pages.setdefault(heading.rstrip("* "), page[:PAGE].rpartition(".")[0] + ".")
    return pages


def history(length: int, count: Callable[[Messages], int]) -> Messages:
    """Return a chat of `length` tokens or a few more, as `count` counts them. Raises UserError."""
    messages: Messages = []
    for heading, page in _pages().items() if length else ():
        if count([*messages, *_turn(heading, page)]) >= length:
            return _last_turn(messages, heading, page.split(" "), lambda chat: count(chat) >= length)
        messages += _turn(heading, page)
    if length:
        raise UserError(f"there is no text for a history of {length:,} tokens: give at most {count(messages):,}")
    return messages


def _last_turn(before: Messages, heading: str, words: list[str], is_enough: Callable[[Messages], bool]) -> Messages:
    def chat(count: int) -> Messages:
        return [*before, *_turn(heading, " ".join(words[:count]))]

    return chat(bisect_left(range(len(words)), True, lo=1, key=lambda count: is_enough(chat(count))))


def _turn(heading: str, page: str) -> Messages:
    return [{"role": "user", "content": heading}, {"role": "assistant", "content": page}]


def question_about(messages: Messages, number: int, among: int) -> str:
    """Return question `number` of `among`, which are spread evenly over the chat's turns."""
    heading = messages[2 * (len(messages) // 2 * (2 * (number % among) + 1) // (2 * among))]["content"]
    return f"Summarize what you told me earlier about this: {heading}"
