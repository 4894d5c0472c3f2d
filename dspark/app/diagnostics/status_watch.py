"""`dspark status --watch`: look once a second, until Ctrl-C."""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from rich.live import Live
from rich.text import Text

from dspark.process.output.styled_console import StyledConsole

PERIOD_S = 1.0


def watch(fetch_text: Callable[[], str], *, in_place: bool) -> None:
    """Show each new text: on a terminal in place of the last one, if that is wanted, and elsewhere below it."""
    console = StyledConsole()
    with suppress(KeyboardInterrupt):
        if in_place and console.is_interactive:
            with Live(console=console, auto_refresh=False) as screen:
                for text in _changes(fetch_text):
                    screen.update(Text(text), refresh=True)
        else:
            for text in _changes(fetch_text):
                print(f"{text}\n" if in_place else text, flush=True)


def _changes(fetch_text: Callable[[], str]) -> Iterator[str]:
    last = None
    while True:
        if (text := fetch_text()) != last:
            yield (last := text)
        time.sleep(PERIOD_S)
