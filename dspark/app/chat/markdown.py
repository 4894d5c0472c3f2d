"""Lays out a streaming answer's Markdown as lines for a terminal, with accepted draft tokens in green.

The text may be unfinished, so a layout also says which of its lines no further text can change. The web chat does the
same in `dspark_spark/ui/markdown.mjs`, also with markdown-it. The *draft flags* have one byte for each character of the
text, which is 1 if the character came from an accepted draft token.
"""

import re
from bisect import bisect
from collections.abc import Iterator
from itertools import accumulate, takewhile

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock, paragraph
from markdown_it.token import Token
from rich import box
from rich.console import Console, JustifyMethod
from rich.segment import Segment
from rich.style import Style
from rich.table import Column, Table
from rich.text import Text

from dspark.app.chat import formulas, table_bars, verbatim
from dspark.process.output.streams import escape

Line = list[Segment]

DRAFT_STYLE = "green"
_STYLES = {"strong": "bold", "em": "italic", "s": "strike", "a": "underline"}
_ALIGNMENT_BY_CSS: dict[object, JustifyMethod] = {"text-align:right": "right", "text-align:center": "center"}
_MAX_NESTING = 12
"""Quotes and lists that nest deeper stay as written. The parser would drop them at its own nesting limit."""
_MAX_MARKUP_CHARACTERS = 200
"""The most characters of markup that may lie between two parsed pieces of text."""
_NARROWEST_COLUMN = 8
"""The least width of a table's column, or of indented text, in characters."""
_FLAG_RUN = re.compile(b"\0+|\1+")
"""A run of equal draft flags."""


def with_draft_style(style: str, is_drafted: bool) -> str:
    """Return `style`, with the colour of accepted drafts added if `is_drafted`."""
    return f"{style} {DRAFT_STYLE}".strip() if is_drafted else style.strip()


class _Parser(MarkdownIt):
    """A parser that hides nothing: HTML, images and link definitions stay text, and so does every URL."""

    def __init__(self) -> None:
        super().__init__("js-default")
        # Without `text_join`, an entity or an escape keeps its spelling, by which it is found in the source.
        self.disable(["reference", "image", "autolink", "text_join"])
        self.block.ruler.before("table", "too_deep", self._too_deep)
        formulas.add_rules(self)
        table_bars.add_rules(self)
        verbatim.add_rules(self)

    @staticmethod
    def _too_deep(state: StateBlock, start: int, end: int, silent: bool) -> bool:
        return state.level >= _MAX_NESTING and paragraph(state, start, end, silent)

    def normalizeLink(self, url: str) -> str:
        return url

    def validateLink(self, url: str) -> bool:
        return verbatim.is_address(url)


_PARSER = _Parser()


class _Source:
    """A cursor that finds each parsed piece in the source text, because tokens have lines but no columns."""

    def __init__(self, text: str, drafted: bytes) -> None:
        self.text = text
        self.drafted = drafted
        self.lines = text.split("\n")
        self.starts = [0, *accumulate(len(line) + 1 for line in self.lines)]
        self.at = self.end = 0  # the cursor's offset, and the end of the current block

    def enter(self, first: int, end: int) -> None:
        """Move to the block that spans the lines from `first` up to `end`."""
        self.at = max(self.at, self.starts[first])
        self.end = self.starts[end]

    def take(self, piece: str) -> bytes:
        """Move past `piece`, and return its draft flags."""
        offset = self.text.find(piece, self.at, min(self.end, self.at + len(piece) + _MAX_MARKUP_CHARACTERS))
        if offset >= 0:
            self.at = offset + len(piece)
            return self.drafted[offset : self.at]
        if len(piece) == 1:
            return self._next_flag()
        # The parser has changed it: a space may have been a tab or a line's end, and `|` may have been `\|`.
        return b"".join(self._next_flag() if character == " " else self.take(character) for character in piece)

    def _next_flag(self) -> bytes:
        return self.drafted[self.at : self.at + 1] or b"\0"

    def styled(self, piece: str, style: str = "") -> Text:
        """Move past `piece`, and return it with `style` and the colour of drafts."""
        text = Text()
        for run in _FLAG_RUN.finditer(self.take(piece)):
            characters = piece[run.start() : run.end()]
            text.append(escape(characters), with_draft_style(style, bool(run[0][0])))
        return text

    def inline(self, block: Token, base_style: str = "") -> Text:
        """Return a block's text with its emphasis, code and links styled, on top of the style `base_style`."""
        text = Text()
        link = block
        depths = dict.fromkeys(_STYLES, 0)
        # The parser drops indentation, but small models write code without fences.
        indents = dict(enumerate(re.findall(r"^[ \t]*", block.content, re.MULTILINE), block.map[0] if block.map else 0))
        for token in block.children or ():
            if token.nesting:
                depths[token.tag] += token.nesting
            style = " ".join([base_style, *(_STYLES[tag] for tag, depth in depths.items() if depth)]).strip()
            match token.type:
                case "text":
                    text.append(self.styled(token.content, style))
                case "text_special":
                    is_drafted = bool(self.take(token.markup)[-1])
                    text.append(escape(token.content), with_draft_style(style, is_drafted))
                case "softbreak" | "hardbreak":
                    text.append(self.styled("\n"))
                    text.append(indents.get(bisect(self.starts, self.at) - 1, ""))
                case "code_inline":
                    self.take(token.markup)
                    text.append(self.styled(token.content, f"{style} bold cyan"))
                    self.take(token.markup)
                case "link_open":
                    link = token
                    self.take("[")
                case "link_close":
                    self.take("]")
                    for piece in (" (", " ".join(map(str, link.attrs.values())), ")"):
                        text.append(self.styled(piece, f"{style} dim"))
                case _:
                    self.take(token.markup)
        return text

    def surplus(self) -> Text:
        """Return a table row's cells beyond the header's columns, which the parser drops."""
        cells = self.text[self.at : self.end].partition("|")[2].strip("| \t\n")
        return self.styled(f" | {cells}") if cells else Text()


class MarkdownLayout:
    """A Markdown text laid out as terminal lines. `drafted` has a byte of 0 or 1 for each character of the text.

    Attributes:
        lines: the result. Lines of code may be wider than `width`, so that they can be copied whole.
        final_lines: the number of lines that no further text can change.
        done: the numbers of characters and of lines in the finished blocks. The rest can be laid out without them.
    """

    def __init__(self, text: str, drafted: bytes, console: Console, width: int) -> None:
        self.lines: list[Line] = []
        self.final_lines = 0
        self.done = (0, 0)
        self._source = _Source(text, drafted)
        self._console = console
        self._width = width
        self._margins: list[tuple[Text, Text]] = []  # of each open quote or item: for the next line, and for later ones
        self._block_start_line = 0  # the line of the text on which the latest block began
        tokens = iter(_PARSER.parse(text))
        for token in tokens:
            if token.map:
                self._begin_block(token, *token.map)
            self._add_block(token, tokens)

    def _begin_block(self, token: Token, first_line: int, end_line: int) -> None:
        """Enter the block from `first_line` up to `end_line`, and mark the lines above it final if that is safe."""
        source = self._source
        source.enter(first_line, end_line)
        if first_line == self._block_start_line:
            return
        self._block_start_line = first_line
        line_above = source.lines[first_line - 1]
        if self.lines and not line_above.strip("> \t"):
            self._add_line([])
        # Until two of its lines are whole, a block may still turn out to belong to the one above.
        if not line_above.strip(" \t") or first_line + 2 < len(source.lines):
            self.final_lines = len(self.lines)
            outermost_level = 1 if token.type == "list_item_open" else 0
            if token.level == outermost_level:
                self.done = source.starts[first_line], self.final_lines

    def _add_block(self, token: Token, tokens: Iterator[Token]) -> None:
        source = self._source
        match token.type:
            case "inline":
                self._add_wrapped(source.inline(token))
            case "heading_open":
                self._add_wrapped(
                    source.inline(next(tokens), "bold underline" if token.tag in ("h1", "h2") else "bold")
                )
            case "blockquote_open":
                self._margins.append((Text("│ ", "dim"),) * 2)
            case "list_item_open":
                is_drafted = source.take(token.info + token.markup)[-1]
                marker = f"{token.info}{token.markup} " if token.info else "• "
                self._margins.append((Text(marker, DRAFT_STYLE if is_drafted else ""), Text(" " * len(marker))))
            case "blockquote_close" | "list_item_close":
                if self._margins[-1][0] != self._margins[-1][1]:  # an item without text, such as the answer "42."
                    self._add_line([])
                self._margins.pop()
            case "fence" | "code_block":
                self._add_code(token)
            case "hr":
                self._add_rule(Text())
            case "table_open":
                self._table(takewhile(lambda inner: inner.type != "table_close", tokens))

    @property
    def _text_width(self) -> int:
        return max(self._width - sum(len(margin) for margin, _ in self._margins), _NARROWEST_COLUMN)

    def _segments(self, text: Text) -> Line:
        return list(Segment.apply_style(text.render(self._console), self._console.get_style(text.style or Style())))

    def _add_line(self, line: Line) -> None:
        """Append a line behind the margins of the open quotes and list items."""
        self.lines.append([*(part for margin, _ in self._margins for part in self._segments(margin)), *line])
        self._margins = [(later, later) for _, later in self._margins]

    def _add_wrapped(self, text: Text) -> None:
        for line in text.wrap(self._console, self._text_width):
            self._add_line(self._segments(line))

    def _add_rule(self, title: Text) -> None:
        self._add_wrapped(title.append("─" * (min(self._text_width, 40) - title.cell_len), "dim"))

    def _add_code(self, token: Token) -> None:
        source = self._source
        first = self._block_start_line + 1 if token.type == "fence" else self._block_start_line
        language = token.info.strip()
        self._add_rule(source.styled(language, "dim").append(" " if language else ""))
        for number, code in enumerate(token.content.rstrip("\n").split("\n"), first):
            source.enter(min(number, len(source.lines)), min(number + 1, len(source.lines)))
            text = source.styled(code)
            text.expand_tabs(4)
            self._add_line(self._segments(text))
            if code.strip() and number + 2 < len(source.lines):
                self.final_lines = len(self.lines)
        self._add_rule(Text())

    def _table(self, tokens: Iterator[Token]) -> None:
        """Lay out a table from its tokens, and append its lines."""
        rows: list[list[Text]] = []
        alignments: list[JustifyMethod] = []
        for token in tokens:
            if token.type == "tr_open" and token.map:
                self._source.enter(*token.map)
                rows.append([])
            elif token.type == "th_open":
                alignments.append(_ALIGNMENT_BY_CSS.get(token.attrs.get("style"), "left"))
            elif token.type == "inline":
                rows[-1].append(self._source.inline(token, "bold" if len(rows) == 1 else ""))
            elif token.type == "tr_close":
                rows[-1][-1].append(self._source.surplus())
        if len(alignments) * _NARROWEST_COLUMN > self._text_width:  # columns would be squeezed until their text is gone
            for row in rows:
                self._add_wrapped(Text(" │ ").join(row))
                self._add_rule(Text())
            return
        columns = (
            Column(header, justify=alignment, overflow="fold")
            for header, alignment in zip(rows[0], alignments, strict=True)
        )
        table = Table(*columns, box=box.SQUARE, border_style="dim")
        for row in rows[1:]:
            table.add_row(*row)
        for line in self._console.render_lines(table, self._console.options.update_width(self._text_width), pad=False):
            self._add_line(line)
