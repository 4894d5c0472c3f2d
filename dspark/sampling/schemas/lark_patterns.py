"""Converts a Lark grammar without recursion into one regular expression.

A custom tool's text is generated inside a string of the model's notation, where JSON escapes its quotes and line
breaks. llguidance can hold such a string to a `pattern`, but not to a grammar. Most tools' grammars, such as that of a
patch, have no recursive rule, so a pattern says the same.
"""

import json
import re

MAX_PATTERN_CHARS = 20_000
"""The limit on a grammar and on its pattern, in which a rule is repeated wherever it is used."""
_MAX_DEPTH = 50

_TOKEN = re.compile(
    r"""
    [ \t\r]+ | (?://|\#).* | \n\s*(?=\|)   # blanks, comments, and the line break before a further alternative
    | ->[ \t]*\w+                          # an alias, which only names a node of Lark's tree
    | ( "(?:[^"\\\n]|\\.)*"i? | /(?:[^/\\\n]|\\.)+/[a-z]* | ~[ \t]*\d+(?:\.\.\d+)? | \{\d*,?\d*\}
      | [A-Za-z_][\w-]*(?<!-) | \.\. | %import[ \t]+common\.\w+ | . | \n )
    """,
    re.VERBOSE | re.ASCII,
)
_NAME = re.compile(r"[A-Za-z_][\w-]*")
_REPETITION = re.compile(r"[?*+]|~.+|\{\d+,?\d*\}|\{,\d+\}")
_CLOSING_BRACKETS = {"(": ")", "[": "]"}
_IMPORT = "%import"
_COMMON_TERMINALS = {
    "LF": r"\n",
    "CR": r"\r",
    "NEWLINE": r"(?:\r?\n)+",
    "WS": r"[ \t\f\r\n]+",
    "WS_INLINE": r"[ \t]+",
    "DIGIT": "[0-9]",
    "INT": "[0-9]+",
    "SIGNED_INT": "[+-]?[0-9]+",
    "LETTER": "[A-Za-z]",
    "WORD": "[A-Za-z]+",
    "CNAME": "[A-Za-z_][A-Za-z0-9_]*",
}
"""The simple terminals of Lark's module `common`."""
_WORD_CHARACTERS = r"\p{Alphabetic}\p{M}\p{Nd}\p{Pc}\p{Join_Control}"
_UNICODE_CLASSES = {r"\d": r"\p{Nd}", r"\D": r"\P{Nd}", r"\w": f"[{_WORD_CHARACTERS}]", r"\W": f"[^{_WORD_CHARACTERS}]"}
"""These classes cover all of Unicode in a grammar, but only ASCII in a schema's `pattern`, so they are spelled out."""


class _NotRegularError(Exception):
    """The grammar is recursive, too large, or has syntax that this module does not convert."""


def to_pattern(grammar: str) -> str | None:
    """Return a regular expression for the whole texts of the rule `start`, or None if none can be written."""
    if len(grammar) > MAX_PATTERN_CHARS:
        return None
    try:
        return _Converter(grammar).convert_rule("start", depth=0)
    except _NotRegularError:
        return None


class _Converter:
    """A recursive descent over one grammar. Its methods pop their tokens from the end of a reversed list."""

    def __init__(self, grammar: str) -> None:
        self._bodies: dict[str, list[str]] = {}
        self._patterns: dict[str, str] = {}
        line: list[str] = []
        for token in filter(None, _TOKEN.findall(grammar + "\n")):
            if token != "\n":
                line.append(token)
            elif line:
                self._define(line)
                line = []

    def _define(self, line: list[str]) -> None:
        # A rule's prefix only shapes Lark's tree.
        match line[1:] if line[0] in ("?", "!") else line:
            case [statement] if statement.startswith(_IMPORT) and statement.partition(".")[2] in _COMMON_TERMINALS:
                name = statement.partition(".")[2]
                self._patterns[name] = f"(?:{_COMMON_TERMINALS[name]})"
            case [name, ":", *body] if _NAME.fullmatch(name) and name not in self._bodies:
                self._bodies[name] = body[::-1]
            case _:
                raise _NotRegularError

    def convert_rule(self, name: str, depth: int) -> str:
        """Return a rule's pattern as one group."""
        if name not in self._patterns:
            if name not in self._bodies:  # it is undefined, or is being converted and so is recursive
                raise _NotRegularError
            self._patterns[name] = self._convert_alternatives(self._bodies.pop(name), None, depth + 1)
        return self._patterns[name]

    def _convert_alternatives(self, tokens: list[str], closing_bracket: str | None, depth: int) -> str:
        if depth > _MAX_DEPTH:
            raise _NotRegularError
        pattern = ""
        while (token := tokens.pop() if tokens else None) != closing_bracket:
            if token is None or len(pattern) > MAX_PATTERN_CHARS:
                raise _NotRegularError
            if token == "|":
                pattern += token
                continue
            pattern += self._convert_atom(token, tokens, depth)
            if tokens and _REPETITION.fullmatch(tokens[-1]):
                pattern += _convert_repetition(tokens.pop())
        return f"(?:{pattern})"

    def _convert_atom(self, token: str, tokens: list[str], depth: int) -> str:
        if token in _CLOSING_BRACKETS:
            group = self._convert_alternatives(tokens, _CLOSING_BRACKETS[token], depth + 1)
            return group if token == "(" else f"(?:{group}?)"
        if _NAME.fullmatch(token):
            return self.convert_rule(token, depth)
        if regex := re.fullmatch("/(.+)/([is]*)", token):
            body = re.sub(r"\\.", lambda escape: _UNICODE_CLASSES.get(escape[0], escape[0]), regex[1])
            return f"(?{regex[2]}:{body})"
        text = _read_string(token.removesuffix("i"))
        if len(tokens) > 1 and tokens[-1] == "..":
            tokens.pop()
            return f"[{_escape(text)}-{_escape(_read_string(tokens.pop()))}]"
        return f"(?{'i' if token.endswith('i') else ''}:{_escape(text)})"


def _convert_repetition(token: str) -> str:
    """Convert `~2..5`, which is Lark's `{2,5}`, and `{,5}`, which a pattern must spell with its zero."""
    if token.startswith("~"):
        return "{" + token[1:].strip().replace("..", ",") + "}"
    return token.replace("{,", "{0,")


def _read_string(token: str) -> str:
    if not token.startswith('"'):
        raise _NotRegularError
    try:
        return str(json.loads(token, strict=False))
    except ValueError:
        raise _NotRegularError from None


def _escape(text: str) -> str:
    """Escape a text for any dialect. `re.escape` also escapes blanks, which not all of them take."""
    return re.sub(r"[\x00-\x1f\\^$.|?*+()\[\]{}&~-]", lambda match: f"\\x{ord(match[0]):02x}", text)
