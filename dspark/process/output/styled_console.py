"""The console for colours, progress bars and text that is redrawn in place."""

import sys
from collections.abc import Iterable
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from dspark.process.output import streams


class StyledConsole(Console):
    """A console of rich whose own control sequences reach the terminal, while those in its text are escaped.

    It reads no markup and no emoji codes, which a name could contain. `options` are those of rich's `Console`.
    """

    def __init__(self, *, stderr: bool = False, **options: Any) -> None:
        stream = streams.unescaped(sys.stderr if stderr else sys.stdout)
        super().__init__(file=stream, stderr=stderr, markup=False, emoji=False, highlight=False, **options)

    def render_str(self, text: str, **options: Any) -> Text:
        """Escape a string before it is measured, because a sign is wider than the character that it stands for."""
        return super().render_str(streams.escape(text), **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else Segment(streams.escape(segment.text), segment.style)
