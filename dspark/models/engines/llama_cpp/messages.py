"""What llama.cpp has to say, as lines of dspark's log."""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

from dspark.errors import DeviceFailedError
from dspark.process import logs

logger = logging.getLogger(__name__)

_LEVELS = {3: logging.WARNING, 4: logging.ERROR}
"""By ggml's numbers. What it calls information is hundreds of lines for each model, which is debugging output here."""
_CONTINUED = 5
_HARMLESS = (
    "possible training context overflow",  # it takes the cache of all slots for one text
    "using full-size SWA cache",  # windows are kept whole on purpose
    "model has unused tensor",  # an MTP head that does not draft here
    "to match the shared source cache",  # an assistant's cache is its target's
    ": sharing with layer",
    "dummy tokens",  # a worker's copy of a drafter has no tokenizer
)


class Heard(list[tuple[int, str]]):
    """Lines with their levels."""

    def reason(self) -> str:
        """Why a call has failed. The first error is the cause, and those behind it only pass it on."""
        for wanted in (logging.ERROR, logging.WARNING):
            for level, line in self:
                if level == wanted:
                    return line
        return "it gives no reason"


class _Pending(threading.local):
    def __init__(self) -> None:
        self.level = logging.DEBUG
        self.text = b""
        self.heard: Heard | None = None


_pending = _Pending()
watchers: list[Callable[[str], None]] = []
"""Each gets every line at once, in the middle of the call that writes it."""


def relay(level: int, text: bytes | None, _: object = None) -> None:
    """ggml's callback, which gets a line in any number of parts."""
    if level != _CONTINUED:
        _pending.level = _LEVELS.get(level, logging.DEBUG)
    *lines, _pending.text = (_pending.text + (text or b"")).split(b"\n")
    for line in filter(None, (part.decode(errors="replace").strip() for part in lines)):
        for watcher in watchers:
            watcher(line)
        own = logging.DEBUG if any(words in line for words in _HARMLESS) else _pending.level
        if _pending.heard is None:
            logger.log(own, "llama.cpp: %s", line)
        else:
            _pending.heard.append((own, line))


@contextmanager
def listening() -> Iterator[Heard]:
    """Holds this thread's lines back. If the block raises, its error says what matters of them."""
    heard = _pending.heard = Heard()
    ceiling = logging.DEBUG
    try:
        yield heard
        ceiling = logging.ERROR
    finally:
        _pending.heard = None
        for level, line in heard:
            logger.log(min(level, ceiling), "llama.cpp: %s", line)


@contextmanager
def deferred_interrupt() -> Iterator[threading.Event]:
    """Ctrl-C sets the event, and takes effect behind the block: ctypes would drop it if it struck in a callback."""
    pressed = threading.Event()
    handler = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield pressed
        return
    signal.signal(signal.SIGINT, lambda *_: pressed.set())
    try:
        yield pressed
    finally:
        signal.signal(signal.SIGINT, handler)
        if pressed.is_set():
            handler(signal.SIGINT, None)


def aborted(message: bytes) -> NoReturn:
    """ggml's callback for a failed assertion, after which it would end the process with a signal."""
    before = [line for level, line in _pending.heard or () if level >= logging.ERROR]
    said = " ".join("; ".join([*before, message.decode(errors="replace").rpartition("/src/")[2]]).split())
    logs.exit_at_once(f"llama.cpp has aborted ({said})", DeviceFailedError.EXIT_STATUS)
