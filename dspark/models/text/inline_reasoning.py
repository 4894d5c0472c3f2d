"""Splits an assistant message in a chat's history into its `<think>` reasoning and its answer.

Many chat templates drop all text before the last `</think>`. That is right for reasoning that a client sends back,
which may lack its `<think>` if the prompt had opened it. But it would cut an answer that merely *mentions* the tag.

A closing tag counts as a mention only if the text after it cannot begin an answer, as with a comma, or if it closes a
later `<think>`. Code blocks are ignored, since reasoning often leaves one open.
"""

import re
from collections.abc import Sequence

_OPENING = r"<(?:\w+:)?think>"
_CLOSING = r"</(?:\w+:)?think>"
_TAG = f"(?:{_OPENING}|{_CLOSING})"
"""Some families put a prefix before the word, as in `<seed:think>`."""
_PUNCTUATION = r"[,;)\]}\u2019\u201d\u3001\u3002\u300b\u300d\u300f\u3011\uff09\uff0c]|[.:!?](?!\S)"
"""The marks that no answer begins with, including Chinese and Japanese punctuation."""
_SENTENCE_CONTINUES = rf"""["'`*]{{0,2}}(?:{_PUNCTUATION})|(?:["'`]|``|\*\*)(?!\S)| [a-z]"""
_MENTION = rf"(?<=[^\n]){_CLOSING}(?:{_SENTENCE_CONTINUES})|(?<![!-~])`{_CLOSING}`"
"""A closing tag in mid-sentence, or in backticks, as in Chinese text, where no space follows the last backtick."""
_MENTION_OR_TAG = re.compile(rf"{_MENTION}|(?P<opening>\n{_OPENING})|(?P<closing>{_CLOSING})")
_LEADING_OPENING = re.compile(rf"\A\s*{_OPENING}")
_ANY_CLOSING = re.compile(_CLOSING)
_TAG_START = re.compile(f"(?={_TAG})<")


def split_reasoning(text: str) -> tuple[str, str]:
    """Return the finished reasoning that `text` begins with, if any, and the answer. Together they are the text."""
    if not (first_closing := _ANY_CLOSING.search(text)):
        return "", text
    opening = _LEADING_OPENING.match(text)
    closing = _find_end_of_reasoning(text, opening.end() if opening else 0)
    if not (opening or closing):
        return "", text
    answer = text[(closing or first_closing).end() :].lstrip(" ").lstrip("\n")
    return text[: len(text) - len(answer)], answer


def _find_end_of_reasoning(text: str, start: int) -> re.Match[str] | None:
    """Find the first closing tag that is no mention, and that belongs to no opening tag at the start of a line."""
    if tag_without_thoughts := _ANY_CLOSING.match(text, start):
        return tag_without_thoughts
    is_in_block = False
    for tag in _MENTION_OR_TAG.finditer(text, start):
        if tag["closing"] and not is_in_block:
            return tag
        is_in_block = bool(tag["opening"])
    return None


def hide_tags_in_answer(text: str, replacement: str) -> str:
    """Replace the `<` of each tag that follows the leading reasoning, so that a template finds none of them."""
    if "think>" not in text:
        return text
    reasoning, answer = split_reasoning(text)
    if not reasoning and _LEADING_OPENING.match(text):  # the reasoning is unfinished, so there is no answer
        return text
    return reasoning + _TAG_START.sub(replacement, answer)


def join_answers(texts: Sequence[str]) -> str:
    """Join consecutive answers with line breaks, and put all their reasoning into one block at the start."""
    parts = [split_reasoning(text) for text in texts if text]
    if not any(reasoning for reasoning, _ in parts[1:]):
        return "\n".join(filter(None, texts))
    block = _join_blocks([reasoning for reasoning, _ in parts if reasoning])
    return block + "\n".join(answer for _, answer in parts if answer)


def _join_blocks(blocks: Sequence[str]) -> str:
    """Return one block of reasoning with the thoughts of all blocks. It ends as the last block does."""
    if len(blocks) == 1:
        return blocks[0]
    thoughts = [_LEADING_OPENING.sub("", block.rpartition("</")[0]) for block in blocks]
    ending = blocks[-1][blocks[-1].rindex("</") :]
    opening = ending.strip().replace("/", "")
    return opening + "\n".join(thoughts) + ending
