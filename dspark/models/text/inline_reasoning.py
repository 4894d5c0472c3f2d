"""Tells the reasoning at the start of an earlier answer from an answer that merely mentions its tags.

Many templates drop all text before the last `</think>` of an assistant's message. That is right for reasoning, which
clients send back inline, and without `<think>` where the prompt had opened it. Such reasoning looks just like an answer
with a bare `</think>`, so a tag counts as a mention only where it evidently is one.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

_OPENING = r"<(?:\w+:)?think>"
_CLOSING = r"</(?:\w+:)?think>"
_TAG = f"(?:{_OPENING}|{_CLOSING})"
"""Some families put a prefix before the word, as in `<seed:think>`."""
_QUOTED = (
    r"^[ \t]*```[^`\n]*\n(?s:.*?)^[ \t]*```[ \t]*$",  # a block of code
    r"`[^`\n]*`",
    rf"""(?<![\w.!?])["'\u201c\u2018]{_TAG}["'\u201d\u2019]""",
)
_IN_A_SENTENCE = (
    rf"(?<=\S ){_OPENING}.{{0,200}}?{_CLOSING}",
    rf"(?<=[^\s.!?] ){_TAG}(?!\n)",
)
_UNQUOTED_TAGS = re.compile("|".join([*_QUOTED, f"(?P<tag>{_CLOSING})"]), re.MULTILINE)
_BARE_TAGS = re.compile("|".join([*_QUOTED, *_IN_A_SENTENCE, f"(?P<tag>{_TAG})"]), re.MULTILINE)
"""Both patterns match the mentions too, in order to pass over them. Only the other tags are in the group `tag`."""
_LEADING_OPENING = re.compile(rf"\A\s*{_OPENING}")
_ANY_CLOSING = re.compile(_CLOSING)
_TAG_START = re.compile(f"(?={_TAG})<")


def split_reasoning(text: str) -> tuple[str, str]:
    """Return the finished reasoning that `text` begins with, if any, and the answer. Together they are the text."""
    if not (first_closing := _ANY_CLOSING.search(text)):
        return "", text
    if _LEADING_OPENING.match(text):
        closing = _find_tag(_UNQUOTED_TAGS, text) or first_closing
    elif (tag := _find_tag(_BARE_TAGS, text)) and _ANY_CLOSING.match(tag[0]):
        closing = tag
    else:
        return "", text
    answer = text[closing.end() :].lstrip(" ").lstrip("\n")
    return text[: len(text) - len(answer)], answer


def _find_tag(pattern: re.Pattern[str], text: str) -> re.Match[str] | None:
    return next((found for found in pattern.finditer(text) if found["tag"]), None)


def hide_tags_in_answer(text: str, stand_in: str) -> str:
    """Replace the `<` of each tag that follows the leading reasoning, so that a template finds none of them."""
    if "think>" not in text:
        return text
    reasoning, answer = split_reasoning(text)
    if not reasoning and _LEADING_OPENING.match(text):  # the reasoning is unfinished, so there is no answer
        return text
    return reasoning + _TAG_START.sub(stand_in, answer)


def join_answers(texts: Sequence[str]) -> str:
    """Join consecutive answers with line breaks, and put all their reasoning into one block at the start."""
    parts = [split_reasoning(text) for text in texts if text]
    if not any(reasoning for reasoning, _ in parts[1:]):
        return "\n".join(filter(None, texts))
    block = _join_blocks([reasoning for reasoning, _ in parts if reasoning])
    return block + "\n".join(answer for _, answer in parts if answer)


def _join_blocks(blocks: Sequence[str]) -> str:
    """Return one block of reasoning with the thoughts of all. It ends as the last one does."""
    if len(blocks) == 1:
        return blocks[0]
    thoughts = [_LEADING_OPENING.sub("", block.rpartition("</")[0]) for block in blocks]
    ending = blocks[-1][blocks[-1].rindex("</") :]
    opening = ending.strip().replace("/", "")
    return opening + "\n".join(thoughts) + ending
