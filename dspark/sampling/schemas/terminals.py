"""Builds the grammar terminals for JSON strings, keys and numbers, and tests whether llguidance can compile them.

A *terminal* is a lexer rule in llguidance's Lark syntax: `/.../` is a regular expression, `&` intersects and `~`
negates. An *inline schema* is a `%json` rule, which llguidance compiles itself.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any

from dspark.sampling.schemas.string_formats import FORMAT_PATTERNS

if TYPE_CHECKING:  # every server imports this module, but only a request with a schema needs the library
    from llguidance import LLTokenizer

MAX_DIGITS = 20
"""The most digits on each side of the decimal point. It suffices for an int64, and stops a model from writing on."""
IMPOSSIBLE = "no text matches it"
"""The result of `find_problem` for a terminal that is valid but unsatisfiable."""
ANY_KEY = r'/"([^"\\\x00-\x1F\x7F]|\\["\\bfnrt])*"/'
ANY_STRING = (
    r'/"([^"\\\x00-\x1F\x7F]|\\(["\\\/bfnrt]|u([0-9a-cA-CefEF][0-9a-fA-F]|[dD][0-7])[0-9a-fA-F]{2}'
    r'|u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}))*"/'
)
"""A JSON string that may escape any whole character. llguidance's strings allow `\\u` only for control characters."""
PLAIN_KEY = r'/"[^"\\\x00-\x1F\x7F]*"/'
"""A key without escapes, so that a pattern sees the key itself."""
ANY_BYTES = r"(~/[^\s\S]/)"
"""A terminal for any bytes at all. It ends the patterns within a negation, such as "does not contain this tag".

The lexer sees at once that this matches everything. With `.*`, which matches only valid UTF-8, it would try every
character that a `maxLength` still allows, and exceed its limits.
"""

_EXACT_DIGITS = 15  # the digits of a double; with more, a number below an exclusive bound could round to it
FORMATS: dict[str, dict[str, Any]] = {
    **{name: {"format": name} for name in ("date", "email", "hostname", "ipv4", "ipv6", "uuid", "uri")},
    **{name: {"format": name, "maxLength": 40} for name in ("date-time", "time", "duration")},
    **{f"uuid{version}": {"format": "uuid", "pattern": f"^.{{14}}{version}.{{4}}[89abAB]"} for version in range(1, 9)},
}
"""The keywords that llguidance gets for each known `format`. `maxLength` keeps a model from writing for ever."""


def literal(value: object) -> str:
    """Return a Lark string literal that matches the JSON text of a value."""
    return json.dumps(json.dumps(value, ensure_ascii=False), ensure_ascii=False)


def one_of(values: Iterable[object]) -> str:
    """Return a terminal for the JSON text of any of these values."""
    return " | ".join(map(literal, values))


def regex(pattern: str) -> str:
    """Return the terminal of a regular expression, escaped for Lark."""
    from llguidance import regex_to_lark

    return f"/{regex_to_lark(pattern, 'dw')}/"


def string_keyword(keyword: str, value: Any) -> dict[str, Any]:
    """Convert a string keyword for llguidance. An unknown format is only an annotation, as JSON Schema specifies."""
    return FORMATS.get(value, {}) if keyword == "format" else {keyword: value}


def inline_schema(kind: str, conditions: Iterable[Mapping[str, Any]]) -> str:
    """Return an inline schema for the values of the JSON type `kind` that meet all `conditions`."""
    schema = {"allOf": [{"type": kind}, *conditions], "x-guidance": {"whitespace_flexible": False}}
    return f"%json {json.dumps(schema)}"


@cache
def _byte_tokenizer() -> LLTokenizer:
    from llguidance import LLTokenizer

    return LLTokenizer("byte")


@lru_cache(maxsize=4096)
def find_problem(body: str) -> str:
    """Return why a terminal or inline schema is unusable: `IMPOSSIBLE` or llguidance's error. Return "" if it works."""
    from llguidance import LLMatcher, LLParserLimits

    source = f"start: {body}" if body.startswith("%json") else f"start: T\nT: {body}"
    matcher = LLMatcher(_byte_tokenizer(), source, log_level=0, limits=LLParserLimits(verbose_errors=False))
    for _ in range(3):  # some errors show only after the opening quote, so feed the matcher a few allowed bytes
        allowed_bits = int.from_bytes(matcher.compute_bitmask(), "little")
        if matcher.is_stopped() or not matcher.consume_token(allowed_bits.bit_length() - 1):
            break
    error = matcher.get_error()
    return IMPOSSIBLE if "Unsatisfiable" in error or "NoExtensionBias" in error else error


def key_matching(pattern: str) -> str:
    """Return a terminal for the keys that contain a match of `pattern`."""
    return regex(f'"{_containing(pattern, ".*")}"')


def raw_condition(condition: Mapping[str, Any], *, enforces_formats: bool) -> str | None:
    """Return the terminal of a `string_keyword` for a string without quotes and escapes.

    Return None if there is nothing to enforce.
    """
    if not condition or ("format" in condition and not enforces_formats):
        return None
    if "format" in condition:
        format_terminal = regex(FORMAT_PATTERNS[condition["format"]])
        rest = {keyword: value for keyword, value in condition.items() if keyword != "format"}
        rest_terminal = raw_condition(rest, enforces_formats=False)
        return f"{format_terminal} & {rest_terminal}" if rest_terminal else format_terminal
    if "pattern" in condition:
        return regex(_containing(condition["pattern"], "(?s:.*)"))
    return f"/(?s:.{{{condition.get('minLength', 0)},{condition.get('maxLength', '')}}})/"


def _containing(pattern: str, wildcard: str) -> str:
    """Return a regular expression for the whole texts that contain a match of `pattern`. `wildcard` matches any text.

    An anchor in the middle of the pattern stays there, and llguidance then refuses it.
    """
    # Split at each top-level `|`, skipping escapes and character classes, since each alternative has its own anchors.
    alternatives = []
    depth = 0
    start = 0
    for match in re.finditer(r"\\.|\[(?:\\.|[^]\\])*\]|[()|]", pattern):
        depth += {"(": 1, ")": -1}.get(match[0], 0)
        if match[0] == "|" and not depth:
            alternatives.append(pattern[start : match.start()])
            start = match.end()
    padded_alternatives = []
    for alternative in (*alternatives, pattern[start:]):
        has_end_anchor = re.search(r"(?<!\\)(\\\\)*\$\Z", alternative)
        inner = (alternative[:-1] if has_end_anchor else alternative).removeprefix("^")
        before = "" if alternative.startswith("^") else wildcard
        after = "" if has_end_anchor else wildcard
        padded_alternatives.append(f"{before}(?:{inner}){after}")
    return f"(?:{'|'.join(padded_alternatives)})"


def number(integer: bool, bounds: Iterable[tuple[str, float]]) -> str:
    """Return the terminal of a number within `bounds`, which pairs keywords such as `minimum` with their values."""
    limits = [(keyword, Decimal(repr(value))) for keyword, value in bounds]
    # Drop a huge bound that all numbers of `MAX_DIGITS` satisfy, such as the largest double that generators write.
    # `Decimal.adjusted` is the exponent of the leading digit.
    limits = [
        (name, bound) for name, bound in limits if bound.adjusted() < MAX_DIGITS or (bound < 0) != _is_lower_bound(name)
    ]
    digits = max([MAX_DIGITS, *(bound.adjusted() + 2 for _, bound in limits if bound.adjusted() >= MAX_DIGITS)])
    pattern = f"-?(0|[1-9][0-9]{{0,{digits - 1}}})"
    if not integer and limits:
        pattern += rf"(\.[0-9]{{1,{max([_EXACT_DIGITS, *(2 - bound.adjusted() for _, bound in limits)])}}})?"
    elif not integer:
        pattern += rf"(\.[0-9]{{1,{MAX_DIGITS}}})?([eE](-[0-9]{{1,3}}|\+?(1[0-9]|2[0-7]|[0-9])?[0-9]))?"
    if not limits:
        return f"/{pattern}/"
    return " & ".join(
        [f"/{pattern}/", r"~/-0(\.0*)?/", *(_bound_terminal(keyword, bound) for keyword, bound in limits)]
    )


def _is_lower_bound(keyword: str) -> bool:
    return keyword.lower().endswith("minimum")


def _bound_terminal(keyword: str, bound: Decimal) -> str:
    is_lower_bound = _is_lower_bound(keyword)
    exclusive = keyword.startswith("exclusive")
    if not bound and not is_lower_bound:
        return "/-.*/" if exclusive else r"/-.*|0(\.0*)?/"
    sign = "-" if bound < 0 else ""
    # The terminal matches either the numbers that are further from zero than the bound, or all other numbers.
    allows_beyond = is_lower_bound == (bound >= 0)
    beyond = "|".join(_patterns_above(format(bound.copy_abs(), "f"), or_equal=allows_beyond != exclusive))
    return f"{'' if allows_beyond else '~'}/{sign}({beyond})/"


def _patterns_above(decimal: str, or_equal: bool) -> Iterator[str]:
    """Yield patterns for the unsigned numbers above `decimal`. They assume that a number has no leading zeros."""
    whole, _, fraction = decimal.partition(".")
    fraction = fraction.rstrip("0")
    rest = r"(\.[0-9]*)?"
    yield f"[0-9]{{{len(whole) + 1},}}{rest}"
    for index, digit in enumerate(whole):
        if digit != "9":
            yield f"{whole[:index]}[{int(digit) + 1}-9][0-9]{{{len(whole) - index - 1}}}{rest}"
    for index, digit in enumerate(fraction):
        if digit != "9":
            yield rf"{whole}\.{fraction[:index]}[{int(digit) + 1}-9][0-9]*"
    yield rf"{whole}\.{fraction}0*[1-9][0-9]*"
    if or_equal:
        yield rf"{whole}\.{fraction}0*" if fraction else rf"{whole}(\.0*)?"
