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
        # Without `text_join`, an escape keeps its spelling, by which it is found in the source.
        self.disable(["reference", "image", "autolink", "entity", "text_join"])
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


class _SourceCursor:
    """A cursor that finds each parsed piece in the source text, because tokens have lines but no columns."""

    def __init__(self, text: str, drafted: bytes) -> None:
        self.text = text
        self.drafted = drafted
        self.lines = text.split("\n")
        self.line_starts = [0, *accumulate(len(line) + 1 for line in self.lines)]
        self.offset = 0
        self.end = 0  # the offset at which the current block ends

    def enter_block(self, first_line: int, end_line: int) -> None:
        """Move to the block that spans the lines from `first_line` up to `end_line`."""
        self.offset = max(self.offset, self.line_starts[first_line])
        self.end = self.line_starts[end_line]

    def consume(self, piece: str) -> bytes:
        """Move past `piece`, and return its draft flags."""
        found_at = self.text.find(piece, self.offset, min(self.end, self.offset + len(piece) + _MAX_MARKUP_CHARACTERS))
        if found_at >= 0:
            self.offset = found_at + len(piece)
            return self.drafted[found_at : self.offset]
        if len(piece) == 1:
            return self._next_flag()
        # The parser has changed the piece: a space may have been a tab or a line break, and `|` may have been `\|`.
        return b"".join(self._next_flag() if character == " " else self.consume(character) for character in piece)

    def _next_flag(self) -> bytes:
        return self.drafted[self.offset : self.offset + 1] or b"\0"

    def consume_styled(self, piece: str, style: str = "") -> Text:
        """Move past `piece`, and return it with `style` and the colour of drafts."""
        text = Text()
        for run in _FLAG_RUN.finditer(self.consume(piece)):
            is_drafted = run.group().startswith(b"\1")
            text.append(escape(piece[run.start() : run.end()]), with_draft_style(style, is_drafted))
        return text

    def consume_inline(self, block: Token, base_style: str = "") -> Text:
        """Return a block's text with its emphasis, code and links styled, on top of the style `base_style`."""
        text = Text()
        open_link = block
        depth_by_tag = dict.fromkeys(_STYLES, 0)
        # The parser drops indentation, but small models write code without fences.
        first_line = block.map[0] if block.map else 0
        indent_by_line = dict(enumerate(re.findall(r"^[ \t]*", block.content, re.MULTILINE), first_line))
        for token in block.children or ():
            if token.nesting:
                depth_by_tag[token.tag] += token.nesting
            style = " ".join([base_style, *(_STYLES[tag] for tag, depth in depth_by_tag.items() if depth)]).strip()
            match token.type:
                case "text":
                    text.append(self.consume_styled(token.content, style))
                case "text_special":
                    is_drafted = bool(self.consume(token.markup)[-1])
                    text.append(escape(token.content), with_draft_style(style, is_drafted))
                case "softbreak" | "hardbreak":
                    text.append(self.consume_styled("\n"))
                    text.append(indent_by_line.get(bisect(self.line_starts, self.offset) - 1, ""))
                case "code_inline":
                    self.consume(token.markup)
                    text.append(self.consume_styled(token.content, f"{style} bold cyan"))
                    self.consume(token.markup)
                case "link_open":
                    open_link = token
                    self.consume("[")
                case "link_close":
                    self.consume("]")
                    for piece in (" (", " ".join(map(str, open_link.attrs.values())), ")"):
                        text.append(self.consume_styled(piece, f"{style} dim"))
                case _:
                    self.consume(token.markup)
        return text

    def consume_surplus_cells(self) -> Text:
        """Return a table row's cells beyond the header's columns, which the parser drops."""
        cells = self.text[self.offset : self.end].partition("|")[2].strip("| \t\n")
        return self.consume_styled(f" | {cells}") if cells else Text()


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
        self._source = _SourceCursor(text, drafted)
        self._console = console
        self._width = width
        # For each open quote or list item: the prefix of the next line, such as a bullet, and that of later lines.
        self._prefixes: list[tuple[Text, Text]] = []
        self._block_start_line = 0  # the line of the text on which the latest block began
        tokens = iter(_PARSER.parse(text))
        for token in tokens:
            if token.map:
                self._begin_block(token, *token.map)
            self._add_block(token, tokens)

    def _begin_block(self, token: Token, first_line: int, end_line: int) -> None:
        """Enter the block from `first_line` up to `end_line`, and mark the lines above it final if that is safe."""
        source = self._source
        source.enter_block(first_line, end_line)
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
                self.done = source.line_starts[first_line], self.final_lines

    def _add_block(self, token: Token, tokens: Iterator[Token]) -> None:
        source = self._source
        match token.type:
            case "inline":
                self._add_wrapped(source.consume_inline(token))
            case "heading_open":
                self._add_wrapped(
                    source.consume_inline(next(tokens), "bold underline" if token.tag in ("h1", "h2") else "bold")
                )
            case "blockquote_open":
                self._prefixes.append((Text("│ ", "dim"),) * 2)
            case "list_item_open":
                is_drafted = source.consume(token.info + token.markup)[-1]
                marker = f"{token.info}{token.markup} " if token.info else "• "
                self._prefixes.append((Text(marker, DRAFT_STYLE if is_drafted else ""), Text(" " * len(marker))))
            case "blockquote_close" | "list_item_close":
                next_prefix, later_prefix = self._prefixes[-1]
                if next_prefix != later_prefix:  # the bullet is not printed yet: an empty item, as in the answer "42."
                    self._add_line([])
                self._prefixes.pop()
            case "fence" | "code_block":
                self._add_code(token)
            case "hr":
                self._add_rule(Text())
            case "table_open":
                self._add_table(takewhile(lambda inner: inner.type != "table_close", tokens))

    @property
    def _text_width(self) -> int:
        return max(self._width - sum(len(prefix) for prefix, _ in self._prefixes), _NARROWEST_COLUMN)

    def _segments(self, text: Text) -> Line:
        return list(Segment.apply_style(text.render(self._console), self._console.get_style(text.style or Style())))

    def _add_line(self, line: Line) -> None:
        """Append a line after the prefixes of the open quotes and list items."""
        self.lines.append([*(part for prefix, _ in self._prefixes for part in self._segments(prefix)), *line])
        self._prefixes = [(later, later) for _, later in self._prefixes]

    def _add_wrapped(self, text: Text) -> None:
        for line in text.wrap(self._console, self._text_width):
            self._add_line(self._segments(line))

    def _add_rule(self, title: Text) -> None:
        self._add_wrapped(title.append("─" * (min(self._text_width, 40) - title.cell_len), "dim"))

    def _add_code(self, token: Token) -> None:
        source = self._source
        first_code_line = self._block_start_line + 1 if token.type == "fence" else self._block_start_line
        language = token.info.strip()
        self._add_rule(source.consume_styled(language, "dim").append(" " if language else ""))
        for line_number, code in enumerate(token.content.rstrip("\n").split("\n"), first_code_line):
            source.enter_block(min(line_number, len(source.lines)), min(line_number + 1, len(source.lines)))
            text = source.consume_styled(code)
            text.expand_tabs(4)
            self._add_line(self._segments(text))
            if code.strip() and line_number + 2 < len(source.lines):
                self.final_lines = len(self.lines)
        self._add_rule(Text())

    def _add_table(self, tokens: Iterator[Token]) -> None:
        rows: list[list[Text]] = []
        alignments: list[JustifyMethod] = []
        for token in tokens:
            if token.type == "tr_open" and token.map:
                self._source.enter_block(*token.map)
                rows.append([])
            elif token.type == "th_open":
                alignments.append(_ALIGNMENT_BY_CSS.get(token.attrs.get("style"), "left"))
            elif token.type == "inline":
                rows[-1].append(self._source.consume_inline(token, "bold" if len(rows) == 1 else ""))
            elif token.type == "tr_close":
                rows[-1][-1].append(self._source.consume_surplus_cells())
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
