"""Builds a long chat history for benchmarks. Its answers are Python's own help texts, which every installation has.

A shorter history is a prefix of a longer history, so a server's prefix cache computes each part once.
"""

from bisect import bisect_left
from collections.abc import Callable
from pydoc_data.topics import topics

from dspark.errors import UserError

Messages = list[dict[str, str]]
MAX_PAGE_CHARACTERS = 1200
"""The maximum length of one answer (a *page*), in characters."""


def _read_help_texts() -> dict[str, str]:
    """Return the first page of each long help text, cut at the end of a sentence, by its heading."""
    pages: dict[str, str] = {}
    for text in topics.values():
        heading, *paragraphs = (" ".join(part.split()) for part in text.split("\n\n"))
        page = "\n\n".join(paragraphs)
        if (
            heading.endswith("***") and len(page) > MAX_PAGE_CHARACTERS // 2
        ):  # a real heading is underlined with asterisks
            pages.setdefault(heading.rstrip("* "), page[:MAX_PAGE_CHARACTERS].rpartition(".")[0] + ".")
    return pages


def history(min_tokens: int, count_tokens: Callable[[Messages], int]) -> Messages:
    """Return a chat of `min_tokens` tokens or a few more. Raises UserError."""
    if not min_tokens:
        return []
    messages: Messages = []
    for heading, page in _read_help_texts().items():
        if count_tokens([*messages, *_turn(heading, page)]) >= min_tokens:
            return _add_shortest_turn(messages, heading, page.split(" "), lambda chat: count_tokens(chat) >= min_tokens)
        messages += _turn(heading, page)
    raise UserError(f"there is no text for a history of {min_tokens:,} tokens: give at most {count_tokens(messages):,}")


def _add_shortest_turn(
    before: Messages, heading: str, words: list[str], is_enough: Callable[[Messages], bool]
) -> Messages:
    """Return `before` plus a turn whose answer has the fewest of `words` for which `is_enough` holds."""

    def chat(word_count: int) -> Messages:
        return [*before, *_turn(heading, " ".join(words[:word_count]))]

    return chat(bisect_left(range(len(words)), True, lo=1, key=lambda word_count: is_enough(chat(word_count))))


def _turn(heading: str, page: str) -> Messages:
    return [{"role": "user", "content": heading}, {"role": "assistant", "content": page}]


def question_about(messages: Messages, number: int, section_count: int) -> str:
    """Split the chat into `section_count` equal sections, and ask about the turn in the middle of section `number`."""
    turn_count = len(messages) // 2
    turn_index = turn_count * (2 * (number % section_count) + 1) // (2 * section_count)
    heading = messages[2 * turn_index]["content"]
    return f"Summarize what you told me earlier about this: {heading}"
