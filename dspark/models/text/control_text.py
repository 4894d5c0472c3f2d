"""Control tokens that a client spells out in its text, told apart from those that the chat template writes.

Each character of such a token is covered by a lone surrogate before the template runs. The template sees a string of
the same length that it can trim, cut, join and print like any other; no control token matches in it; and no client can
send a surrogate, because JSON text cannot hold one. After rendering the characters are uncovered where the text is
encoded without control tokens.

The tags of reasoning that an earlier answer mentions are hidden in a similar way, since templates would cut the answer
there. They are revealed right after rendering, and so are encoded like the rest of the answer.
"""

import re
from collections.abc import Iterable, Mapping
from itertools import groupby
from os.path import commonprefix
from typing import Any

from dspark.models.text.inline_reasoning import hide_tags_in_answer

_FIRST_COVER = 0xD800
_LAST_COVER = 0xDFFE
_HIDDEN_BRACKET = "\udfff"
_COVERS = re.compile("[\ud800-\udfff]")
_ESCAPED_BACKSLASH_OR_COVER = re.compile(r"\\\\|\\u(d[89a-f][0-9a-f]{2})")
# Roles whose text the operator or the model wrote: there a token that is plain text by its flag stays a token.
_TRUSTED_ROLES = frozenset({"system", "developer", "assistant"})
_BRACKETED = re.compile(r"<.+>|\[.+\]")
HTML_TAG = re.compile(
    "</?(a|b|blockquote|body|br|caption|code|div|em|footer|h[1-6]|head|header|hr|html|i|iframe|img|li|ol|p|pre|s|span"
    "|strong|sub|sup|table|tbody|td|tfoot|th|thead|tr|u|ul)>"
)


def find_markers(tokens: Iterable[str], template: str, named: Iterable[object]) -> set[str]:
    """Return the markers among a vocabulary's user-defined tokens: those that steer a model, such as `<think>`.

    The others are ordinary text, which the model has only ever seen as these tokens: runs of spaces, or Gemma's HTML
    tags. A tag such as `<s>` is a marker if the template writes it, directly or as one of the `named` tokens.
    """
    written = " ".join([template, *map(str, named)])
    bracketed = filter(_BRACKETED.fullmatch, tokens)
    return {text for text in bracketed if not HTML_TAG.fullmatch(text) or text in written}


class _CoveredText(str):
    """A string whose covers survive when a template prints a list or a dict, for which Python would escape them."""

    __slots__ = ()

    def __repr__(self) -> str:
        escaped = super().__repr__()
        return _ESCAPED_BACKSLASH_OR_COVER.sub(lambda found: chr(int(found[1], 16)) if found[1] else found[0], escaped)


class ControlText:
    """Covers and uncovers control tokens in messages.

    `special` are the tokenizer's special tokens, and `flagless` the markers that lack the flag "special". The latter
    include some models' turn markers, and some that models write into visible text, so they are covered only in the
    messages of users and tools.
    """

    def __init__(self, special: Iterable[str], flagless: Iterable[str] = ()) -> None:
        always = {token for token in special if token.strip()}
        self.flagless = sorted(flagless)
        everything = always | set(self.flagless)
        self._special = re.compile(any_of(always))
        self._all = re.compile(any_of(everything))
        # A token may also come about where two texts meet. Words are left out: any text may end with a letter.
        starts = [token for token in everything if not token[0].isalnum()]
        self._beginnings = {token[:length] for token in starts for length in range(1, len(token))}
        self._longest = max(map(len, self._beginnings), default=0)
        characters = sorted(set("".join(everything)))[: _LAST_COVER - _FIRST_COVER + 1]
        self._cover = {ord(character): _FIRST_COVER + n for n, character in enumerate(characters)}
        self._uncover = {cover: character for character, cover in self._cover.items()}
        self._uncover[ord(_HIDDEN_BRACKET)] = ord("<")

    def cover_message(self, message: Mapping[str, Any]) -> dict[str, Any]:
        """The message as the template may see it. `role` is a word that templates compare, and stays."""
        pattern = self._special if message.get("role") in _TRUSTED_ROLES else self._all
        covered = {key: value if key == "role" else self._covered(value, pattern) for key, value in message.items()}
        if covered.get("role") == "assistant" and isinstance(covered.get("content"), str):
            covered["content"] = hide_tags_in_answer(covered["content"], _HIDDEN_BRACKET)
        return covered

    def cover(self, value: Any) -> Any:
        """Any other value of a client, such as tools and documents."""
        return self._covered(value, self._all)

    def uncover(self, text: str) -> str:
        return text.translate(self._uncover) if has_covers(text) else text

    def _covered(self, value: Any, pattern: re.Pattern[str]) -> Any:
        if isinstance(value, str):
            text = self._covered_end(pattern.sub(lambda found: found[0].translate(self._cover), value))
            return _CoveredText(text) if has_covers(text) else text
        if isinstance(value, Mapping):
            return {self._covered(key, pattern): self._covered(item, pattern) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [self._covered(item, pattern) for item in value]
        return value

    def _covered_end(self, text: str) -> str:
        """The text with the beginning of a token covered that stands at its end, before white space or not."""
        end = len(text.rstrip())
        for length in range(min(end, self._longest), 0, -1):
            piece = text[end - length : end]
            if piece in self._beginnings:
                return text[: end - length] + piece.translate(self._cover) + text[end:]
        return text


def reveal_tags(prompt: str) -> str:
    """Restore the tags that `cover_message` has hidden from the template. Control tokens stay covered."""
    return prompt.replace(_HIDDEN_BRACKET, "<")


def has_covers(text: str) -> bool:
    return _COVERS.search(text) is not None


def blank_covers(text: str) -> str:
    """The text with a character for each cover that tokenizers take and that is part of no token's text."""
    return _COVERS.sub("\0", text)


def any_of(tokens: Iterable[str]) -> str:
    """A pattern for any of the tokens, a longer one before those that it begins with.

    It is a tree: Gemma has 6,000 markers, and a list of them would be tried one by one at every `<`.
    """
    if not (texts := sorted(set(tokens))):
        return "(?!)"
    stem = commonprefix(texts)  # noqa: RUF071 (these are no paths)
    rests = [text[len(stem) :] for text in texts if text != stem]
    branches = "|".join(any_of(group) for _, group in groupby(rests, key=lambda rest: rest[0]))
    optional = "?" if texts[0] == stem else ""
    return re.escape(stem) + (f"(?:{branches}){optional}" if rests else "")
