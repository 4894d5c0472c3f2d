"""Shows the progress of a long prefill in one line on standard error, which is erased before the answer begins."""

import sys
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from dspark.app.chat.screen import can_redraw
from dspark.process.output import live_line
from dspark.process.output.styled_console import StyledConsole
from dspark_spark.monitoring.prefill_progress import PrefillProgress


def can_draw(is_within_answer: bool) -> bool:
    """Return whether there is a terminal for the line.

    `is_within_answer` means that a partial answer is being continued. If that was printed as raw text, the progress
    line would overwrite its last line. This happens on a dumb terminal, and behind a pipe such as `tee`.
    """
    return sys.stderr.isatty() and (not is_within_answer or can_redraw(StyledConsole()))


class PrefillLine:
    """The progress line of one request. A thread draws it once a second, so a shorter prefill shows nothing."""

    def __init__(self) -> None:
        self._text = ""
        self._drawing = ExitStack()

    def follow(self, event: Mapping[str, Any]) -> None:
        """Take the next event of the stream, before any of its text is shown."""
        if fields := event.get("prompt_progress"):
            progress = PrefillProgress.from_json(fields)
            if progress.is_complete:
                self.close()
            else:
                self._show(f"prefill: {progress.describe()}")
        elif self._text and any(_has_text(choice["delta"]) for choice in event["choices"]):
            self.close()  # the request has failed over to an older replica, which reports no progress

    def close(self) -> None:
        """Erase the line."""
        self._drawing.close()
        self._text = ""

    def _show(self, text: str) -> None:
        is_new = not self._text
        self._text = text
        if is_new:
            self._drawing.enter_context(live_line.show_on_stderr(lambda: self._text))


def _has_text(delta: Mapping[str, Any]) -> bool:
    return bool(delta.get("content") or delta.get("reasoning"))
