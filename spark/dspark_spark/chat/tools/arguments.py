"""Converts the arguments of one tool call to the JSON text that clients get, while they are streamed.

There is a reader for each *notation*, the syntax in which a model writes arguments: JSON, Gemma's, Python or XML. XML
does not show types, so its reader gets each parameter's *kinds*, the JSON types that the tool's schema allows.
"""

import json
import re
from typing import NamedTuple, Protocol

from dspark.sampling.schemas.python_values import PYTHON_WORD
from dspark.sampling.schemas.string_ends import end_finders
from dspark.sampling.schemas.tags import CDATA_START, Tags
from dspark_spark.chat.markers import split_at_marker
from dspark_spark.engine.api import GEMMA_QUOTE, GEMMA_WORD, pieces, xml_values


class ArgumentDelta(NamedTuple):
    """The result of one read: `size` characters were consumed and converted to `json`.

    `is_markup` says that they were markup and not a value, so that stop strings do not apply to them.
    """

    size: int
    json: str
    is_markup: bool = False


class ArgumentReader(Protocol):
    """A streaming converter of arguments to JSON. It validates nothing, since a grammar constrains the text."""

    complete: bool

    def read(self, text: str) -> ArgumentDelta | None:
        """Convert a prefix of the unread `text`, or return None if more text is needed to interpret it."""
        ...


class JsonReader:
    """Passes JSON through unchanged, and finds where the object or array ends."""

    def __init__(self) -> None:
        self.complete = False
        self._in_string = False
        self._escaped = False
        self._depth = 0

    def read(self, text: str) -> ArgumentDelta:
        for count, char in enumerate(text, 1):
            if self._escaped:
                self._escaped = False
            elif char == '"':
                self._in_string = not self._in_string
            elif self._in_string:
                self._escaped = char == "\\"
            elif char in "{}[]":
                self._depth += 1 if char in "{[" else -1
                if not self._depth:
                    self.complete = True
                    return ArgumentDelta(count, text[:count])
        return ArgumentDelta(len(text), text)


class GemmaReader:
    """Converts Gemma's notation, which is JSON with unquoted keys and unescaped strings."""

    _WORD = re.compile(f"({GEMMA_WORD})([]}},:])")

    def __init__(self) -> None:
        self.complete = False
        self._in_string = False
        self._depth = 0

    def read(self, text: str) -> ArgumentDelta | None:
        if text.startswith(GEMMA_QUOTE):
            self._in_string = not self._in_string
            return ArgumentDelta(len(GEMMA_QUOTE), '"', is_markup=True)
        if self._in_string:
            return _string_delta(split_at_marker(text, (GEMMA_QUOTE,))[0])
        if (char := text[0]) in "{}[],:":
            self._depth += {"{": 1, "}": -1}.get(char, 0)
            self.complete = not self._depth
            return ArgumentDelta(1, f"{char} " if char in ",:" else char, is_markup=True)
        if (word_match := self._WORD.match(text)) is None:
            return None
        return _word_delta(word_match[1], is_key=word_match[2] == ":")


class PythonReader:
    """Converts a Python list, a dictionary, or the keyword arguments of a call with their parentheses."""

    _WORD = re.compile(f"({PYTHON_WORD})(.)", re.DOTALL)
    _ESCAPE = re.compile(r"\\(?:x(..)|u....|[^xu])")
    _JSON_PUNCTUATION = {"(": "{", ")": "}", "=": ": "}  # noqa: RUF012 (never changed)

    def __init__(self) -> None:
        self.complete = False
        self._quote = ""
        self._depth = 0

    def read(self, text: str) -> ArgumentDelta | None:
        char = text[0]
        if self._quote:
            return self._read_string(text)
        if char in "'\"":
            self._quote = char
            return ArgumentDelta(1, '"', is_markup=True)
        if char in "()[]{}=,: \t\r\n":
            if char in "()[]{}":
                self._depth += 1 if char in "([{" else -1
                self.complete = not self._depth
            return ArgumentDelta(1, self._JSON_PUNCTUATION.get(char, char), is_markup=True)
        word_match = self._WORD.match(text)
        if word_match is None or re.fullmatch(PYTHON_WORD, word_match[2]):
            return None
        return _word_delta(word_match[1], is_key=word_match[2] == "=")

    def _read_string(self, text: str) -> ArgumentDelta | None:
        if text[0] == self._quote:
            self._quote = ""
            return ArgumentDelta(1, '"', is_markup=True)
        if text[0] != "\\":
            return _string_delta(re.split(rf"[\\{self._quote}]", text, maxsplit=1)[0])
        if (escape_match := self._ESCAPE.match(text)) is None:
            return None
        in_json = f"\\u00{escape_match[1]}" if escape_match[1] else escape_match[0].replace("\\'", "'")
        return ArgumentDelta(escape_match.end(), in_json)


class XmlReader:
    """Converts XML-like notations. A value is streamed if its type is certain, and else buffered until it ends."""

    def __init__(self, tags: Tags, parameters: xml_values.ParameterKinds) -> None:
        self.complete = False
        self._tags = tags
        self._parameters = parameters
        self._before_next_key = "{"
        self._value_kinds: frozenset[str] | None = None  # None between values
        self._streamed_type: str | None = None
        self._container: ArgumentReader | None = None
        self._end_finders = end_finders(tags)
        self._end_finder = self._end_finders.from_start

    def read(self, text: str) -> ArgumentDelta | None:
        if self._value_kinds is None:
            return self._read_tag(text)
        if self._container is not None and not self._container.complete:
            return self._container.read(text)  # a string in it may contain the tag that ends the value
        if self._tags.has_cdata and not self._streamed_type and CDATA_START.startswith(text[: len(CDATA_START)]):
            return self._open_cdata(text)
        return self._read_value(text, self._value_kinds)

    def _open_cdata(self, text: str) -> ArgumentDelta | None:
        if len(text) < len(CDATA_START):
            return None
        self._streamed_type = "string"
        self._end_finder = self._end_finders.in_cdata
        return ArgumentDelta(len(CDATA_START), '"', is_markup=True)

    def _read_value(self, text: str, kinds: frozenset[str]) -> ArgumentDelta | None:
        value, end = self._end_finder.split(text)
        if end is not None and not value and self._streamed_type:
            closing = '"' if self._streamed_type == "string" else ""
            self._value_kinds = None
            self._streamed_type = None
            self._end_finder = self._end_finders.from_start
            return ArgumentDelta(len(end), closing, is_markup=True)
        if self._streamed_type:
            return _string_delta(value)
        if value and xml_values.is_string(value[0], kinds):
            self._streamed_type = "string"
            self._end_finder = self._end_finders.in_value
            return ArgumentDelta(0, '"')
        if value[:1] in ("[", "{") and kinds != xml_values.ALL_KINDS:
            self._streamed_type = "json"
            self._container = PythonReader() if self._tags.has_python_values else JsonReader()
            return self._container.read(text)
        if end is not None:
            self._streamed_type = "json"
            return ArgumentDelta(len(value), xml_values.as_json(value, kinds))
        return None

    def _read_tag(self, text: str) -> ArgumentDelta | None:
        tags = self._tags
        # A wrapped schema has one artificial parameter whose value is all arguments, so its key and braces are omitted.
        is_wrapped = self._parameters.is_wrapped
        if tag_match := re.match(pieces.as_regex((pieces.BREAKS, *tags.closing)), text):
            self.complete = True
            closing = "{}" if self._before_next_key == "{" else "}"
            return ArgumentDelta(tag_match.end(), "" if is_wrapped else closing, is_markup=True)
        name, end, rest = text.partition(tags.key_start)[2].partition(tags.key_end)
        if not end:
            return None
        for start, kinds in tags.starts(self._parameters.of(name)):
            if tag_match := re.match(pieces.as_regex(start), rest):
                key = "" if is_wrapped else f"{self._before_next_key}{_json_string(name)}: "
                self._value_kinds = kinds
                self._before_next_key = ", "
                return ArgumentDelta(len(text) - len(rest) + tag_match.end(), key, is_markup=True)
        return None


def _json_string(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _string_delta(part: str) -> ArgumentDelta | None:
    return ArgumentDelta(len(part), _json_string(part)[1:-1]) if part else None


def _word_delta(word: str, *, is_key: bool) -> ArgumentDelta:
    """Convert an unquoted word, which is a key, a number or a constant such as `True`."""
    in_json = _json_string(word) if is_key else xml_values.PYTHON_WORDS.get(word, word)
    return ArgumentDelta(len(word), in_json, is_markup=is_key)
