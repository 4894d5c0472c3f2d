"""Derives a model's *notation*, the syntax of tool call arguments: JSON, Python, nested elements, or XML-like tags.

The chat template renders a sample call whose keys (`arg_a`) and values (`Text7qa`) are words that occur nowhere else
(see `samples`). The text between those words is the syntax. An *atom* is a special token, a tag, a word or a character.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from dspark.sampling.schemas.tags import CDATA_START, Tags
from dspark_spark.chat.derivation.description import DerivationError
from dspark_spark.chat.derivation.samples import FUNCTIONS, STRING_ARGUMENTS, VALUES, TemplateSampleRenderer
from dspark_spark.engine.api import Notation

_JSON_TYPE_NAMES = {str: "string", int: "number", float: "number", bool: "boolean", list: "array", dict: "object"}
_PYTHON_CALL = re.compile(r"""\(\s*arg_a=(['"])Text7qa\1,\s*arg_b=(['"])Text7qb\2\s*\)""")
_ELEMENTS = re.compile(
    r"(?P<prefix>\S{1,40})<arg_a>Text7qa(?P=prefix)</arg_a>(?P=prefix)<arg_b>Text7qb(?P=prefix)</arg_b>"
    r"(?P<end>(?P=prefix)</\w+>)"
)


def find_notation(renderer: TemplateSampleRenderer) -> tuple[Notation, str]:
    """Return the notation, and `STRING_ARGUMENTS` as the template writes them. Raises DerivationError."""
    text = renderer.turn(calls=[(FUNCTIONS[0], STRING_ARGUMENTS)])
    for brace in re.finditer(r"\{", text):
        with suppress(ValueError):
            value, end = json.JSONDecoder().raw_decode(text, brace.start())
            if value == STRING_ARGUMENTS:
                return "json", text[brace.start() : end]
    if arguments_match := _PYTHON_CALL.search(text):
        return "python", arguments_match[0]
    if arguments_match := _ELEMENTS.search(text):
        prefix = arguments_match["prefix"]
        item = re.search(rf"<arg_f>{re.escape(prefix)}<(\w+)>Text7qc", renderer.turn(calls=[(FUNCTIONS[0], VALUES)]))
        if item is None:
            raise DerivationError("an array is not written as elements")
        return Tags(f"{prefix}<", ">", prefix, arguments_match["end"], item_key=item[1]), arguments_match[0]
    return _find_tags(renderer, text)


def _find_tags(renderer: TemplateSampleRenderer, text: str) -> tuple[Tags, str]:
    """Return the tags of an XML-like notation, and the part of the sample call `text` that holds the arguments.

    The call is `NAME name_to_key KEY key_to_value VALUE value_to_key KEY key_to_value VALUE after_values`.
    """
    call_match = re.match(f".*{FUNCTIONS[0]}(.*?)arg_a(.+?)Text7qa(.+?)arg_b.+?Text7qb(.*)", text, re.DOTALL)
    if call_match is None:
        raise DerivationError("the arguments are not written as keys and values after the name")
    name_to_key, key_to_value, value_to_key, after_values = call_match.groups()
    without_arguments = renderer.turn(calls=[(FUNCTIONS[0], {})]).rpartition(FUNCTIONS[0])[2]
    after_name = renderer.common_prefix(name_to_key, without_arguments)
    # A key's tag and the call's end tag may have a common prefix, which `_shared_beginning` restores to `key_start`.
    value_end = renderer.common_prefix(value_to_key, after_values)
    key_start = name_to_key[len(after_name) :]
    shared_prefix = _shared_beginning(renderer, after_name, value_end, key_start, value_to_key)
    key_start = (shared_prefix + key_start).lstrip("\n")
    value_end = value_to_key.removesuffix(key_start).rstrip("\n")
    end = _find_call_end(renderer, after_values.removeprefix(value_end))
    if not (key_start and value_end and end and value_to_key.endswith(key_start)):
        raise DerivationError("the arguments have no tags")
    if end not in after_values[len(value_end) :]:
        raise DerivationError("the last argument ends differently from the others")
    starts, has_python_values = _find_value_starts(renderer, value_end)
    key_end = renderer.common_prefix(*starts)
    start_offset = call_match.start(2) - len(key_start + "arg_a")
    end_offset = call_match.start(4) + after_values.index(end, len(value_end))
    arguments = text[start_offset:end_offset] + end
    has_cdata = CDATA_START in renderer.turn(calls=[(FUNCTIONS[0], {"arg_a": "<&\n"})])
    if len(starts) > 1:  # the markup before a value depends on its type, as in `string="true"`
        kinds_by_start = tuple((start[len(key_end) :], tuple(sorted(kinds))) for start, kinds in starts.items())
        if not key_end or not all(start for start, _ in kinds_by_start):
            raise DerivationError("the type of a value cannot be told from its beginning")
        return Tags(key_start, key_end, value_end, end, "", kinds_by_start, has_python_values, has_cdata), arguments
    key_end, value_start = _split_between_tags(renderer, key_to_value)
    return Tags(key_start, key_end, value_end, end, value_start, (), has_python_values, has_cdata), arguments


def _shared_beginning(
    renderer: TemplateSampleRenderer, after_name: str, value_end: str, key_start: str, value_to_key: str
) -> str:
    """Return the tag with which both a key's markup and the call's end markup begin, or "" if there is none."""
    last = "".join(renderer.atoms(after_name)[-1:])
    is_prefix = renderer.is_tag(last) and value_end.startswith(last) and value_to_key.endswith(last + key_start)
    return last if is_prefix else ""


def _find_call_end(renderer: TemplateSampleRenderer, after_arguments: str) -> str:
    """Return the tags that end one call's arguments, without the tags that end the whole list of calls."""
    two_calls = renderer.turn(calls=[(name, {}) for name in FUNCTIONS]).partition(FUNCTIONS[1])[0]
    line = after_arguments.lstrip("\n").partition("\n")[0]
    atoms = renderer.atoms(line)
    prefixes = ("".join(atoms[:count]) for count in range(len(atoms), 0, -1) if renderer.is_tag(atoms[count - 1]))
    return next((prefix for prefix in prefixes if prefix in two_calls.rpartition(FUNCTIONS[0])[2]), line)


def _find_value_starts(renderer: TemplateSampleRenderer, value_end: str) -> tuple[dict[str, set[str]], bool]:
    """Return the JSON types that follow each markup between key and value, and whether values use Python's repr."""
    text = renderer.turn(calls=[(FUNCTIONS[0], VALUES)])
    starts: dict[str, set[str]] = {}
    has_python_values = False
    for key, value in VALUES.items():
        text_after_key = text.partition(key)[2].partition(value_end)[0]
        spelling = next((candidate for candidate in _spellings(value) if text_after_key.endswith(candidate)), None)
        if spelling is None and value is None:
            continue  # templates leave a null out, or write nothing for it
        if spelling is None:
            raise DerivationError(f"the template writes {value!r} in an unknown way")
        starts.setdefault(text_after_key.removesuffix(spelling), set()).add(_JSON_TYPE_NAMES.get(type(value), "null"))
        has_python_values |= isinstance(value, list | Mapping) and spelling == repr(value)
    return starts, has_python_values


def _spellings(value: Any) -> list[str]:
    return [str(value), json.dumps(value), json.dumps(value, separators=(",", ":"))]


def _split_between_tags(renderer: TemplateSampleRenderer, key_to_value: str) -> tuple[str, str]:
    """Split the markup between a key and its value into (key's end, value's start), if it consists of two tags."""
    first, *others = renderer.atoms(key_to_value)
    second = "".join(others).lstrip("\n")
    return (first, f"\n{second}") if renderer.is_tag(first) and renderer.is_tag(second) else (key_to_value, "")
