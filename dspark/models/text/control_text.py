"""Keeps clients from injecting control tokens, such as `<|im_start|>`, by spelling them in a message.

Before the chat template runs, each character of such a token is *covered*: it is replaced by a lone Unicode surrogate.
The template sees a string of the same length, which it can trim, cut, join and print as usual. No control token matches
in that string, and no client can send a surrogate, because JSON text cannot hold one. After rendering, the tokenizer
*uncovers* the characters, and encodes them as plain text.

A `</think>` that an earlier answer merely mentions is hidden in a similar way, since templates would cut the answer
there. Such tags are revealed right after rendering, and so are encoded like the rest of the answer.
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
# The operator or the model wrote these roles' text, so there a marker without the flag "special" stays a token.
_TRUSTED_ROLES = frozenset({"system", "developer", "assistant"})
_BRACKETED = re.compile(r"<.+>|\[.+\]")
HTML_TAG = re.compile(
    "</?(a|b|blockquote|body|br|caption|code|div|em|footer|h[1-6]|head|header|hr|html|i|iframe|img|li|ol|p|pre|s|span"
    "|strong|sub|sup|table|tbody|td|tfoot|th|thead|tr|u|ul)>"
)


def find_markers(tokens: Iterable[str], template: str, named: Iterable[object]) -> set[str]:
    """Return the markers among a vocabulary's user-defined tokens. A marker steers a model, as `<think>` does.

    The other tokens are ordinary text, which the model has only ever seen as these tokens: runs of spaces, or Gemma's
    HTML tags. A tag such as `<s>` is a marker if the template writes it, directly or as one of the `named` tokens.
    """
    template_text = " ".join([template, *map(str, named)])
    bracketed = filter(_BRACKETED.fullmatch, tokens)
    return {text for text in bracketed if not HTML_TAG.fullmatch(text) or text in template_text}


class _CoveredText(str):
    """A string whose covers survive when a template prints a list or a dict, for which Python would escape them."""

    __slots__ = ()

    def __repr__(self) -> str:
        escaped = super().__repr__()
        return _ESCAPED_BACKSLASH_OR_COVER.sub(lambda match: chr(int(match[1], 16)) if match[1] else match[0], escaped)


class ControlText:
    """Covers and uncovers control tokens in messages.

    `special` are the tokenizer's special tokens. `flagless` are markers, such as `<think>`, not flagged "special".
    The flagless markers include some models' turn markers, but also markers that models write into visible text. So
    they are covered only in the messages of users and tools.
    """

    def __init__(self, special: Iterable[str], flagless: Iterable[str] = ()) -> None:
        special_tokens = {token for token in special if token.strip()}
        self.flagless = sorted(flagless)
        all_tokens = special_tokens | set(self.flagless)
        self._special_pattern = re.compile(any_of(special_tokens))
        self._all_tokens_pattern = re.compile(any_of(all_tokens))
        # A token may also form where two texts are joined, so a token's beginning at the end of a text is covered too.
        # Tokens that begin with a letter or digit are exempt, since any text may end with a letter or digit.
        symbol_tokens = [token for token in all_tokens if not token[0].isalnum()]
        self._token_prefixes = {token[:length] for token in symbol_tokens for length in range(1, len(token))}
        self._max_prefix_length = max(map(len, self._token_prefixes), default=0)
        characters = sorted(set("".join(all_tokens)))[: _LAST_COVER - _FIRST_COVER + 1]
        self._cover_table = {ord(character): _FIRST_COVER + n for n, character in enumerate(characters)}
        self._uncover_table = {cover: character for character, cover in self._cover_table.items()}
        self._uncover_table[ord(_HIDDEN_BRACKET)] = ord("<")

    def cover_message(self, message: Mapping[str, Any]) -> dict[str, Any]:
        """Return the message with its control tokens covered. `role` stays as it is, because templates compare it."""
        pattern = self._special_pattern if message.get("role") in _TRUSTED_ROLES else self._all_tokens_pattern
        covered = {key: value if key == "role" else self._cover_value(value, pattern) for key, value in message.items()}
        if covered.get("role") == "assistant" and isinstance(covered.get("content"), str):
            covered["content"] = hide_tags_in_answer(covered["content"], _HIDDEN_BRACKET)
        return covered

    def cover(self, value: Any) -> Any:
        """Cover all control tokens and markers in any other value from a client, such as tools and documents."""
        return self._cover_value(value, self._all_tokens_pattern)

    def uncover(self, text: str) -> str:
        return text.translate(self._uncover_table) if has_covers(text) else text

    def _cover_value(self, value: Any, pattern: re.Pattern[str]) -> Any:
        if isinstance(value, str):
            text = self._cover_trailing_prefix(pattern.sub(lambda match: match[0].translate(self._cover_table), value))
            return _CoveredText(text) if has_covers(text) else text
        if isinstance(value, Mapping):
            return {self._cover_value(key, pattern): self._cover_value(item, pattern) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [self._cover_value(item, pattern) for item in value]
        return value

    def _cover_trailing_prefix(self, text: str) -> str:
        """Cover the beginning of a control token at the end of the text. Trailing whitespace is ignored."""
        end = len(text.rstrip())
        for length in range(min(end, self._max_prefix_length), 0, -1):
            piece = text[end - length : end]
            if piece in self._token_prefixes:
                return text[: end - length] + piece.translate(self._cover_table) + text[end:]
        return text


def reveal_tags(prompt: str) -> str:
    """Restore the tags that `cover_message` has hidden from the template. Control tokens stay covered."""
    return prompt.replace(_HIDDEN_BRACKET, "<")


def has_covers(text: str) -> bool:
    return _COVERS.search(text) is not None


def blank_covers(text: str) -> str:
    """Replace each cover with NUL, which tokenizers accept and which is in no control token."""
    return _COVERS.sub("\0", text)


def any_of(tokens: Iterable[str]) -> str:
    """Return a regular expression that matches the longest of these tokens.

    It is a trie, because Gemma has 6,000 markers, and a flat list would be tried one by one at every `<`.
    """
    if not (texts := sorted(set(tokens))):
        return "(?!)"
    stem = commonprefix(texts)  # noqa: RUF071 (these are no paths)
    rests = [text[len(stem) :] for text in texts if text != stem]
    branches = "|".join(any_of(group) for _, group in groupby(rests, key=lambda rest: rest[0]))
    optional = "?" if texts[0] == stem else ""
    return re.escape(stem) + (f"(?:{branches}){optional}" if rests else "")
