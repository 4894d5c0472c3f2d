"""Implements `dspark status --watch`, which refreshes the status once a second until Ctrl-C."""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from rich.live import Live
from rich.text import Text

from dspark.process.output.styled_console import StyledConsole

PERIOD_S = 1.0


def watch(fetch_text: Callable[[], str], *, in_place: bool) -> None:
    """Show the text whenever it changes. With `in_place`, it overwrites the previous text on a terminal."""
    console = StyledConsole()
    with suppress(KeyboardInterrupt):
        if in_place and console.is_interactive:
            with Live(console=console, auto_refresh=False) as screen:
                for text in _poll_for_changes(fetch_text):
                    screen.update(Text(text), refresh=True)
        else:
            for text in _poll_for_changes(fetch_text):
                print(f"{text}\n" if in_place else text, flush=True)


def _poll_for_changes(fetch_text: Callable[[], str]) -> Iterator[str]:
    previous_text = None
    while True:
        if (text := fetch_text()) != previous_text:
            previous_text = text
            yield text
        time.sleep(PERIOD_S)
