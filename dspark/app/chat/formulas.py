"""Keeps LaTeX verbatim when the chat renders Markdown, whose escapes, emphasis, lists and tables would damage it.

A formula is recognised from its opening delimiter alone, so that it also looks right while it streams. It gets no
style, so text that is mistaken for a formula loses nothing. A backtick ends it, so that code spans still render.

These are rules for markdown-it. With `silent`, the parser only asks whether a rule matches. `bMarks`, `eMarks`,
`tShift` and `sCount` are its arrays of each line's start, end, leading white space and indentation.
"""

import re

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline

_FORMULA = re.compile(
    r"""
    (?P<opener> (?P<round>\\\() | (?P<square>\\\[) | \\begin\{(?P<environment>[A-Za-z*]+)\} | \$\$? )
    (?P<body> (?: \\[^`] | [^`] )*? )
    (?:
        (?P<closer> (?(round) \\\) | (?(square) \\\] | (?(environment) \\end\{(?P=environment)\} | (?P=opener) ))) )
        | (?=`)
        | \Z
    )
    """,
    re.VERBOSE,
)
"""A formula: its opener, its body, and the matching closer, unless a backtick or the text's end comes first."""
_SIGN_OF_LATEX = re.compile(r"\\[^$*_]|[_^][{*]")
_SIGN_OF_PROSE = re.compile(r"(?<!\{)\*\*|(?<!\\)\\[(\[]")
"""Bold text, or the start of another formula."""
_DOLLAR_OR_ESCAPE = re.compile(r"\$|\\.")
_CODE_INDENT = 4


def add_rules(parser: MarkdownIt) -> None:
    """Make `parser` pass formulas on as plain text."""
    parser.inline.ruler.before("escape", "formula", _parse_inline)
    parser.block.ruler.before("lheading", "formula", _parse_block, {"alt": ["paragraph"]})


def _is_price(candidate: re.Match[str]) -> bool:
    """Return whether a match of `_FORMULA` begins with a dollar sign that opens no formula."""
    body = candidate["body"]
    if "$" not in candidate["opener"]:
        return False
    if _SIGN_OF_PROSE.search(body):
        return True
    if candidate["opener"] == "$$" or _SIGN_OF_LATEX.search(body):
        return False
    # This is Pandoc's rule: no space inside either dollar sign, and no digit after the second.
    next_character = candidate.string[candidate.end() : candidate.end() + 1]
    return not candidate["closer"] or body != body.strip() or next_character.isdigit()


def _match_formula(text: str, start: int, end: int) -> re.Match[str] | None:
    candidate = _FORMULA.match(text, start, end)
    return None if candidate is None or _is_price(candidate) else candidate


def find_formulas(text: str) -> list[re.Match[str]]:
    """Return the formulas in one line of text."""
    formulas = []
    position = 0
    while sign := _DOLLAR_OR_ESCAPE.search(text, position):
        position = sign.end()
        if formula := _match_formula(text, sign.start(), len(text)):
            formulas.append(formula)
            position = formula.end()
    return formulas


def _find_unclosed_opener(line: str) -> str | None:
    """Return the opening delimiter of a display formula that continues after `line`, or None."""
    for formula in find_formulas(line):
        if formula.end() == len(line) and not formula["closer"] and formula["opener"] not in ("$", r"\("):
            return formula["opener"]
    return None


def _parse_inline(state: StateInline, silent: bool) -> bool:
    if formula := _match_formula(state.src, state.pos, state.posMax):
        state.pending += "" if silent else formula[0]
        state.pos = formula.end()
    return bool(formula)


def _parse_block(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Keep the lines of a display formula together, or a line such as `+ b` or `=` would make a list or a heading."""

    def read_line(line_number: int) -> str:
        return state.src[state.bMarks[line_number] + state.tShift[line_number] : state.eMarks[line_number]]

    opener = _find_unclosed_opener(read_line(start))
    if opener is None or state.sCount[start] - state.blkIndent >= _CODE_INDENT:
        return False
    if silent:
        return True
    # A stray delimiter must not turn the rest of the answer into a formula, so a blank line ends a doubtful formula.
    may_have_blank_lines = opener != "$$" and read_line(start).startswith(opener)
    state.line = start + 1
    for line_number in range(start + 1, end):
        line = read_line(line_number)
        if not line and may_have_blank_lines:
            continue
        if opener is None or not line or line.startswith("```") or state.sCount[line_number] < state.blkIndent:
            break
        opener = _find_unclosed_opener(f"{opener} {line}")
        state.line = line_number + 1
    token = state.push("inline", "", 0)
    token.content = state.getLines(start, state.line, state.blkIndent, False)
    token.map = [start, state.line]
    token.children = []
    return True
