r"""Keeps Markdown from consuming parts of the paths, globs, regular expressions and code that a model writes as prose.

CommonMark would drop a backslash of `C:\me\.ssh`, the asterisks of `COUNT(*)` and the brackets of `calls[0](x)`. These
markdown-it rules treat such a character, a *sign*, as markup only where it is unlikely to be anything else. A stray
sign misleads less than a missing sign. Most patterns below are matched against the text around one sign, where `_HERE`
replaces the sign. The rules need no space beside emphasis, since Chinese, Japanese and Korean have none.

The web chat has the same rules in `dspark_spark/ui/verbatim.mjs`. `tests/support/markdown_examples.toml` tests both.

Text in backticks or in a code block keeps every sign. Elsewhere, these stay as written:

- `*` and `_` within a word or a product, beside the punctuation of a path, and in a function's arguments.
- A backslash, unless it is clearly an escape, as in `\*a pair\*`, `\<b\>`, `\$5` or `1\.`.
- Brackets as an index or a character class, even before parentheses.
- `*` and `>` at the start of a line of a crontab, a comparison or Python's prompt.
- HTML's tags and entities, such as `&lt;` and `&copy;`.

Some texts can be read both ways. This Markdown is never rendered, because it looks like the code beside it:

    __bold__                            __init__
    un*believ*able  *cat*s  re**write** a*b*c  x**y**z
    snake\_case                         src\_build
    *.env*  *--force*                   *.log*  *-dev*
    **/etc/**                           **/build/**
    O(*n* log *n*)  **(**               f(U *b, V* c)  f(**options)
    \ as a line break                   a continued shell command

This code loses signs, because it looks like Markdown:

- Italics: `ls *foo bar*`, `grep "*foo*"`, `*a*/*b*`, `*.JPG and IMG*`, `*p is a char*`, `_private and name_` and
  `单价*数量*折扣`.
- Escapes: `\<word\>` without quotes, and `expr 5 \* 3`.
- A heading, a quote or a list: `# comment`, `> out.txt` or `- 3` at the start of a line.
"""

import re

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock, paragraph
from markdown_it.rules_inline import StateInline, emphasis, strikethrough

_CONTEXT_CHARACTERS = 100
"""How far the rules look to either side of a sign. The bound keeps their time linear."""
_HERE = "\0"
"""The placeholder for the sign. It cannot occur in the text, because the parser replaces NUL characters."""

_OPERAND = "[A-Za-z0-9°²³\u00c0-\u052f]"
"""Digits, and the Latin, Greek and Cyrillic letters. Other scripts put emphasis directly beside their letters."""
_NOT_ASCII = r"[^\s!-~]"
_OPENING_BRACKET = r"[(\[{\uff08「『【《]"
_CLOSING_BRACKET = r"[)\]}\uff09」』】》]"
_DIMENSION = "[长長宽寬高厚深底縦横幅]"
"""Length, width, height and the like, in Chinese and Japanese."""
_RANGE = r"[!^]?(?:a-z|A-Z|[0-9]-[0-9]|a-f)"
"""The start of a character class, after its bracket."""
_START_OF_PROSE = r"\.\.\.|\\\(|\.[A-Z]|[-+~.][0-9]"
"""Punctuation that begins no glob: an ellipsis, a formula, a name such as .NET, or a number."""


def _any_of(*patterns: str) -> str:
    """Join patterns. `re` compiles each at its first use, because compiling all would delay the start of a chat."""
    return "|".join(patterns)


_NEVER_MARKUP = (
    f"\"{_HERE}\"|'{_HERE}'|“{_HERE}”|\u2018{_HERE}\u2019",  # "*"
    rf"[/\\]{_HERE}[/\\]",  # src/**/test
)
_NEVER_OPENS = (*_NEVER_MARKUP, rf"\\{_HERE}", rf"{_HERE}(\s|{_CLOSING_BRACKET}|[,;\uff0c。、])")
_NEVER_CLOSES = (*_NEVER_MARKUP, rf"(\s|{_OPENING_BRACKET}){_HERE}")
# `_SINGLE_` patterns are for one `*` or `_` (italics), and `_DOUBLE_` patterns for `**` (bold).
_SINGLE_NEVER_MARKUP = (
    rf"[A-Za-z0-9]\([^()\n]*{_HERE}",  # among the arguments of a function
    rf"[0-9]{_NOT_ASCII}{{1,2}}{_HERE}[0-9]",  # 5米*3米
    f"{_DIMENSION}{_HERE}{_DIMENSION}",  # 长*宽*高
)
_SINGLE_CANNOT_OPEN = _any_of(
    *_NEVER_OPENS,
    *_SINGLE_NEVER_MARKUP,
    # a*b, [a-z]*, .*, *_test, src/*, but not *a*/*b* or ...*sighs*
    rf"({_OPERAND}|[)\]}}?+%]|(?<!\.\.)\.|[^*]\*|(?<![A-Za-z*]\*)/){_HERE}",
    rf"{_HERE}(?!{_START_OF_PROSE})[-./\\?!:=|>+^%&_~]",  # *.py, *~
    rf"{_HERE}\[{_RANGE}",  # *[0-9]
    rf"{_NOT_ASCII}{_HERE}[0-9.]+\*",  # 单价*2*数量
    rf"{_HERE}args(?![A-Za-z*])",
    rf"(\s-[-A-Za-z]+ |=)[\"']{_HERE}",  # -name "*test*"
)
_SINGLE_CANNOT_CLOSE = _any_of(
    *_NEVER_CLOSES,
    *_SINGLE_NEVER_MARKUP,
    rf"([/\\_]|\s\.|\\[a-z]){_HERE}",  # src/*, test_*, .*, \d*
    rf"([,;(] ?|const )(char|int|void|float|double){_HERE}",  # a declaration, but not *an int*
    rf"{_HERE}(?![²³])(\.?{_OPERAND}|[(\\$]|/(?!\*+[A-Za-z]))",  # a*b, test*.py, test*/, but not *a*/*b*
)
_DOUBLE_CANNOT_OPEN = _any_of(
    *_NEVER_OPENS,
    rf"({_OPERAND}|[)\]]){_HERE}({_OPERAND}|[!-~])",  # 2**3
    rf"{_HERE}/(?![^*]*[^\s/*]\*\*)",  # **/build/**, but not **/etc/hosts**
    rf"{_HERE}kwargs(?![A-Za-z*])",
)
_DOUBLE_CANNOT_CLOSE = _any_of(*_NEVER_CLOSES, rf"(?![.:!?])({_OPERAND}|[!-~]){_HERE}{_OPERAND}")
_BOLD_START_OF_WORD = _any_of(
    rf"(?<!{_OPERAND})\*\*{_OPERAND}+{_HERE}{_OPERAND}",  # **S**ingle, **Python**3
    rf"(?<!{_OPERAND})\*\*({_OPERAND}|[ %`'-])+{_HERE}(?![0-9]){_OPERAND}",  # **hot dog**s
)
"""A `**` that closes bold text in the middle of a word, and would otherwise be read as exponentiation."""
_SNAKE_CASE_NAME = f"{_HERE}[A-Za-z0-9]+_[A-Za-z0-9]"
"""The first underscore of `_GNU_SOURCE`."""

_ESCAPE = _any_of(
    rf"(^|\n) ?[0-9]*{_HERE}[-+*.)>#]\s",  # the start of a line that is no list, quote or heading
    rf"{_HERE}[*_~]\\[*_~]|\\[*_~]{_HERE}[*_~]",  # \*\*
    rf"(?<!{_OPERAND}){_HERE}[*_~][^\s\\.,]([^\\\n]*[^\s\\])?\\[*_~](?!{_OPERAND})",  # the first of \*a pair\*
    rf"(?<!{_OPERAND})\\[*_~][^\s\\.,]([^\\\n]*[^\s\\])?{_HERE}[*_~](?!{_OPERAND})",  # and the second
    rf"{_HERE}<[^\\\n]+\\>|\\<[^\\\n]+{_HERE}>",  # \<b\>
    rf"{_HERE}\$[0-9]|[0-9] ?{_HERE}[*<>~] ?[0-9]",  # a price, or a sign between numbers
    rf"{_OPERAND}{_HERE}[#!](?!{_OPERAND})|\s{_HERE}#{_OPERAND}",  # C\#, \#1
    f"{_HERE}`",  # the backtick would pair with the backtick of the next code span
)
"""The places where a backslash is an escape. Elsewhere it may belong to a path (`src\\_build`) or a command."""
_PATH_OR_REGEX = _any_of(
    rf"(\\[^*_$#`~<>]|[\[^])\S*{_HERE}",  # the same word has another backslash, or a sign of a regular expression
    rf"{_HERE}\S*(\\[^*_$#`~<>]|[\[^+])",
    rf"['\"/]({_HERE}<|\\<[^\\]*{_HERE}>)",  # grep '\<word\>'
    rf"{_HERE}(\*\\)?\*\.[A-Za-z*]",  # src\*.py, src\*\*.py
    rf"(^|[^A-Za-z])[A-Za-z]:(\\.*)?{_HERE}",  # after a drive, on the same line because a path may have spaces
    rf"(\\\\[A-Za-z].*|%|\s[.~]+){_HERE}",  # \\server, %TEMP%, ..
)
_LITERAL_BACKSLASH = re.compile(r"\\[\\\[\]$&]?")
"""A backslash, with the next character if that would start markup. Emphasis and code may end after a path."""

_LITERAL_BRACKET = re.compile(
    r"(?:(?<=[A-Za-z0-9\]])|(?<=[A-Za-z0-9_]_))\[(?![^\[\]]*\]\(https?://)"  # calls[0](x)
    rf"|\[(?={_RANGE}|[&=]?\])(?![^\[\]]*\]\(https?://)"  # [a-z](x), or a lambda of C++
    r"|\[(?=[^\[\]]*\]\([^\[)]*(\\|&#?[A-Za-z0-9]+;))"  # the parser would decode that in a link's target
)
_ADDRESS = re.compile(r"[A-Za-z]+:|[#/]|\.\.?/|[^\s.*+?|/]+[./]|[^*+?|]+$")
"""The target of a link, unlike the group in `[ab](x|y)`."""
_CRONTAB_FIELD = r"(\*|[0-9][-,0-9]*)(/[0-9]+)?"
_LINE_OF_CODE = re.compile(rf">=|>>> |(\* ){{4}}\S|(?=[-*/,0-9 ]*\* \*)\*( {_CRONTAB_FIELD}){{4}} \S")
"""A comparison, Python's prompt or a line of a crontab, which would become a quote, a list or a rule.

Two asterisks side by side tell a crontab from the list item `* 2 * 3 * 4`.
"""


def add_rules(parser: MarkdownIt) -> None:
    """Make `parser` pass on as text what only looks like markup. Rules for formulas must have been added before."""
    parser.inline.ruler.before("escape", "literal_backslash", _parse_backslash)
    parser.inline.ruler.before("strikethrough", "markers", _parse_markers)
    parser.inline.ruler.before("link", "literal_bracket", _parse_bracket)
    parser.block.ruler.before("blockquote", "line_of_code", _parse_line_of_code)


def is_address(target: str) -> bool:
    """Return whether brackets that are followed by `target` in parentheses are a link."""
    return bool(_ADDRESS.match(target))


def _context(text: str, start: int, end: int) -> str:
    """Return the surroundings of `text[start:end]`, with `_HERE` in its place. A space stands for the text's ends."""
    return f" {text[max(start - _CONTEXT_CHARACTERS, 0) : start]}{_HERE}{text[end : end + _CONTEXT_CHARACTERS]} "


def _judge_markers(markers: str, context: str) -> tuple[bool, bool]:
    """Return whether a run of `*`, `_` or `~` can open a style, and whether it can close one."""

    def lacks(*patterns: str) -> bool:
        return not re.search(_any_of(*patterns), context)

    if markers == "*":
        return lacks(_SINGLE_CANNOT_OPEN), lacks(_SINGLE_CANNOT_CLOSE)
    if markers == "_":
        return lacks(_SINGLE_CANNOT_OPEN, _SNAKE_CASE_NAME), lacks(_SINGLE_CANNOT_CLOSE)
    if markers[0] == "_":  # `__init__` is code
        return False, False
    if markers[0] == "~":  # two tildes are no operator and no glob
        return lacks(*_NEVER_OPENS), lacks(*_NEVER_CLOSES)
    return lacks(_DOUBLE_CANNOT_OPEN), lacks(_DOUBLE_CANNOT_CLOSE) or not lacks(_BOLD_START_OF_WORD)


def _parse_markers(state: StateInline, silent: bool) -> bool:
    """Read a run of `*`, `_` or `~` as the parser does, and then decide anew whether it can open or close a style."""
    start = state.pos
    first_delimiter = len(state.delimiters)
    if not (strikethrough.tokenize(state, silent) or emphasis.tokenize(state, silent)):
        return False
    markers = state.src[start : state.pos]
    can_open, can_close = _judge_markers(markers, _context(state.src, start, state.pos))
    for delimiter in state.delimiters[first_delimiter:]:
        if markers[0] == "_":  # the parser knows that an underscore within a word of any script is no markup
            delimiter.open &= can_open
            delimiter.close &= can_close
        else:
            delimiter.open = can_open
            delimiter.close = can_close
    return True


def _parse_backslash(state: StateInline, silent: bool) -> bool:
    if state.src[state.pos] != "\\":
        return False
    context = _context(state.src, state.pos, state.pos + 1)
    is_escape = re.search(_ESCAPE, context) and not re.search(_PATH_OR_REGEX, context)
    return not is_escape and _take_as_text(_LITERAL_BACKSLASH, state, silent)


def _parse_bracket(state: StateInline, silent: bool) -> bool:
    return _take_as_text(_LITERAL_BRACKET, state, silent)


def _take_as_text(pattern: re.Pattern[str], state: StateInline, silent: bool) -> bool:
    if literal := pattern.match(state.src, state.pos, state.posMax):
        state.pending += "" if silent else literal[0]
        state.pos = literal.end()
    return bool(literal)


def _parse_line_of_code(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    is_code = _LINE_OF_CODE.match(state.src, state.bMarks[start] + state.tShift[start], state.eMarks[start])
    return bool(is_code) and paragraph(state, start, end, silent)
