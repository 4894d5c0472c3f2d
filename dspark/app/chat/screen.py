"""Shows reasoning or an answer while it streams: as Markdown on a terminal, and as raw text anywhere else.

Later text can change how earlier Markdown looks, so the last lines are erased and drawn again until they are *final*.
Text that came from accepted draft tokens (`is_drafted`) is green.
"""

import sys
import time
from contextlib import AbstractContextManager, nullcontext

from rich.console import Console
from rich.control import Control
from rich.segment import ControlType, Segment, Segments
from rich.style import Style

from dspark import system
from dspark.app.chat.markdown import Line, MarkdownLayout, with_draft_style
from dspark.process.output.streams import escape

_REDRAW_PAUSE_FACTOR = 20
"""The pause after a redraw, as a multiple of its cost.

However long a block grows, drawing then takes a twentieth of the answer's time, and leaves the cores to a server on the
same machine.
"""
_ERASE_ROW_ABOVE = Control(ControlType.CARRIAGE_RETURN, (ControlType.CURSOR_UP, 1), (ControlType.ERASE_IN_LINE, 2))


def can_redraw(console: Console) -> bool:
    """Return whether the console is a terminal on which lines can be erased and drawn again."""
    return console.file.isatty() and console.is_terminal and not console.is_dumb_terminal


class PlainScreen:
    """Prints the text as it arrives, for a pipe or a file."""

    def __init__(self, console: Console, is_reasoning: bool) -> None:
        self._console = console
        self._is_reasoning = is_reasoning
        self._last_piece = ""

    def add(self, piece: str, is_drafted: bool) -> None:
        style = "dim" if self._is_reasoning else with_draft_style("", is_drafted)
        # A segment is written as it is, while rich would expand the tabs of a text.
        self._console.print(Segments([Segment(escape(piece), Style.parse(style))]), end="", crop=False)
        self._last_piece = piece

    def close(self) -> None:
        if not (self._is_reasoning and self._last_piece.endswith("\n")):
            self._console.print()


class RenderedScreen:
    """Renders Markdown. It prints final lines once, and redraws the unfinished lines below them.

    The cursor cannot reach what has scrolled away, so of the lines that may change only one screenful is shown.
    """

    def __init__(self, console: Console, is_reasoning: bool) -> None:
        self._console = console
        self._style = Style(dim=is_reasoning or None)
        self._pieces: list[tuple[str, bytes]] = []  # the unfinished block's text, with a draft flag per character
        self._printed_count = 0  # the number of that text's lines that are final and printed
        self._width = 0
        self._rows: list[Line] = []  # the rows below those lines, which may still be redrawn
        self._next_draw_s = 0.0

    def add(self, piece: str, is_drafted: bool) -> None:
        piece = escape(piece)
        self._pieces.append((piece, bytes([is_drafted]) * len(piece)))
        if time.monotonic() >= self._next_draw_s:
            start_cpu_s = time.process_time()
            self._draw(is_last=False)
            self._next_draw_s = time.monotonic() + _REDRAW_PAUSE_FACTOR * (time.process_time() - start_cpu_s)

    def close(self) -> None:
        self._draw(is_last=True)

    def _draw(self, *, is_last: bool) -> None:
        text = "".join(piece for piece, _ in self._pieces)
        draft_flags = b"".join(flags for _, flags in self._pieces)
        width, height = self._console.size
        width = max(width - 1, 1)  # terminals differ in what they do at the last column
        if not self._printed_count:  # otherwise a new width would rewrap the printed lines, and change their count
            self._width = width
        layout = MarkdownLayout(text, draft_flags, self._console, self._width)
        final_lines = max(len(layout.lines) if is_last else layout.final_lines, self._printed_count)
        max_rows = max(height - 2, 1)
        unfinished_lines = layout.lines[final_lines:][-max_rows:]
        rows = [row for line in unfinished_lines for row in _split_into_rows(line, width)][-max_rows:]
        changes = self._build_redraw(layout.lines[self._printed_count : final_lines] + rows)
        done_characters, done_lines = layout.done
        self._console.print(changes, end="", crop=False)
        self._pieces = [(text[done_characters:], draft_flags[done_characters:])]
        self._printed_count = final_lines - done_lines
        self._rows = rows

    def _build_redraw(self, lines: list[Line]) -> Segments:
        """Return the output that turns the rows on the screen into these lines."""
        unchanged_rows = 0
        while unchanged_rows < min(len(lines), len(self._rows)) and lines[unchanged_rows] == self._rows[unchanged_rows]:
            unchanged_rows += 1
        segments = [_ERASE_ROW_ABOVE.segment] * (len(self._rows) - unchanged_rows)
        for line in lines[unchanged_rows:]:
            segments += [*Segment.apply_style(line, self._style), Segment.line()]
        return Segments(segments)


def _split_into_rows(line: Line, width: int) -> list[Line]:
    length = Segment.get_line_length(line)
    return [line] if length <= width else list(Segment.divide(line, [*range(width, length, width), length]))


def without_echo(console: Console) -> AbstractContextManager[None]:
    """Turn off the terminal's echo, because keys that are typed ahead would move the cursor during a redraw."""
    return system.without_echo() if can_redraw(console) and sys.stdin.isatty() else nullcontext()
