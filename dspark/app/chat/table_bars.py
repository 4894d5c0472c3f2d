"""Keeps a `|` inside its cell of a Markdown table if it belongs to code or a formula, as in `P(A|B)`.

markdown-it splits a row at every bar before any inline rule sees it. So these bars are masked while it finds the
blocks. A bar that does separate two cells is a *border*.

The web chat has the same rules in `dspark_spark/ui/table_bars.mjs`.
"""

import re
from collections.abc import Iterable

from markdown_it import MarkdownIt
from markdown_it.rules_core import StateCore

from dspark.app.chat import formulas

_MASK = "\ufdd0"
"""A noncharacter, which Unicode reserves for a program's internal use."""
_DELIMITER_ROW = re.compile(r"[\s>|:]*-[\s|:-]*")
_UNESCAPED_BAR = re.compile(r"(?<!\\)\|")
_CODE_SPAN = re.compile(r"(?<!`)(`+)[^`]+\1")
_BAR_BESIDE_TEXT = re.compile(r"(?<=[^\s\\])\||(?<=\s)\|(?=\S)")


def add_rules(parser: MarkdownIt) -> None:
    """Make `parser` split a table's rows only at their borders."""
    parser.core.ruler.before("block", "mask_bars", _mask_tables)
    parser.core.ruler.after("block", "unmask_bars", _unmask)


def _mask_tables(state: StateCore) -> None:
    lines = state.src.split("\n")
    column_count = 0
    for line_number, line in enumerate(lines):
        if "|" not in line:
            column_count = 0
        elif column_count:
            lines[line_number] = _mask_row(line, column_count)
        elif line_number and _DELIMITER_ROW.fullmatch(line):
            column_count = _count_cells(line)
            lines[line_number - 1] = _mask_row(lines[line_number - 1], column_count)
    state.src = "\n".join(lines)


def _unmask(state: StateCore) -> None:
    for token in state.tokens:
        token.content = token.content.replace(_MASK, "|")
        token.info = token.info.replace(_MASK, "|")


def _count_cells(row: str) -> int:
    return len(_UNESCAPED_BAR.split(row.strip("> \t").removeprefix("|").removesuffix("|")))


def _mask_row(row: str, column_count: int) -> str:
    """Mask only surplus bars, since a row such as `| Price ($) | Tax ($) |` merely looks like it has a formula."""
    row = _mask_spans(row, _CODE_SPAN.finditer(row), column_count, is_latex=False)
    row = _mask_spans(row, formulas.find_formulas(row), column_count, is_latex=True)
    if _count_cells(row) <= column_count:
        return row
    # If the borders have spaces on both sides, the bar in a plain `P(A|B)` is no border.
    start = len(row) - len(row.lstrip("> \t")) + 1
    end = len(row.rstrip()) - 1
    masked = row[:start] + _BAR_BESIDE_TEXT.sub(_MASK, row)[start:end] + row[end:]
    return masked if _count_cells(masked) == column_count else row


def _mask_spans(row: str, spans: Iterable[re.Match[str]], column_count: int, *, is_latex: bool) -> str:
    """Mask the bars in each of the `spans`, as long as the row keeps at least `column_count` cells."""
    surplus_bars = _count_cells(row) - column_count
    characters = list(row)
    for span in spans:
        # LaTeX's `\|` is a double bar. Anywhere else it is Markdown's escape, whose backslash the parser removes.
        masked = span[0].replace(r"\|", "\\" + _MASK) if is_latex else span[0]
        if (bar_count := len(_UNESCAPED_BAR.findall(masked))) <= surplus_bars:
            masked = _UNESCAPED_BAR.sub(_MASK, masked)
            surplus_bars -= bar_count
        characters[span.start() : span.end()] = masked
    return "".join(characters)
