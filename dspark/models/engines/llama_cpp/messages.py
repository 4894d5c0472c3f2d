"""Routes llama.cpp's log into dspark's, and handles aborts and signals during calls into the library."""

import logging
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

from dspark.errors import DeviceFailedError
from dspark.process.output import logs
from dspark.system import termination_signals

logger = logging.getLogger(__name__)

_LEVELS = {3: logging.WARNING, 4: logging.ERROR}
"""Python's level for each `ggml_log_level`. INFO is hundreds of lines for each model, so it counts as DEBUG."""
_GGML_LOG_LEVEL_CONT = 5  # the text continues the previous call's, at the same level
_HARMLESS_PHRASES = (
    "possible training context overflow",  # it mistakes the KV cache of all slots for one sequence's
    "using full-size SWA cache",  # windows are kept whole on purpose
    "model has unused tensor",  # an MTP head that is not used
    "to match the shared source cache",  # Gemma 4's drafter shares its target's KV cache
    ": sharing with layer",
    "special_eos_id is not in special_eog_ids",  # it adds the token itself, and an embedding model generates none
    "dummy tokens",  # a worker's copy of a drafter has no tokenizer
    "tensor overrides to CPU are used with mmap",  # experts on the host; it recommends an option that dspark lacks
)
"""Phrases of expected warnings, which are logged as DEBUG."""


class CapturedLog(list[tuple[int, str]]):
    """The lines that llama.cpp has logged during a call, as pairs of level and text."""

    def reason(self) -> str:
        """Return why the call failed. The first error is the cause, and later errors only pass it on."""
        for reason_level in (logging.ERROR, logging.WARNING):
            for level, line in self:
                if level == reason_level:
                    return line
        return "it gives no reason"


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.level = logging.DEBUG
        self.partial_line = b""
        self.captured: CapturedLog | None = None


_state = _ThreadState()
watchers: list[Callable[[str], None]] = []
"""Callbacks that get each line immediately, in the middle of the call that logs it."""


def on_log(level: int, text: bytes | None, _: object = None) -> None:
    """Handle a call of ggml's log callback. A line may arrive in any number of parts."""
    if level != _GGML_LOG_LEVEL_CONT:
        _state.level = _LEVELS.get(level, logging.DEBUG)
    *lines, _state.partial_line = (_state.partial_line + (text or b"")).split(b"\n")
    for line in filter(None, (part.decode(errors="replace").strip() for part in lines)):
        for watcher in watchers:
            watcher(line)
        line_level = logging.DEBUG if any(phrase in line for phrase in _HARMLESS_PHRASES) else _state.level
        if _state.captured is None:
            logger.log(line_level, "llama.cpp: %s", line)
        else:
            _state.captured.append((line_level, line))


@contextmanager
def capture_log() -> Iterator[CapturedLog]:
    """Collect this thread's lines, and log them when the block ends.

    If the block raises, they are logged as DEBUG, because the exception already says what matters.
    """
    captured = _state.captured = CapturedLog()
    max_level = logging.DEBUG
    try:
        yield captured
        max_level = logging.ERROR
    finally:
        _state.captured = None
        for level, line in captured:
            logger.log(min(level, max_level), "llama.cpp: %s", line)


@contextmanager
def defer_interrupt() -> Iterator[threading.Event]:
    """Delay Ctrl-C and the termination signals until the block ends, and yield an event that any of them sets.

    ctypes would drop the KeyboardInterrupt or SystemExit that their handlers raise inside a callback.
    """
    interrupted = threading.Event()
    received_signals: list[int] = []

    def defer(number: int, frame: object) -> None:
        received_signals.append(number)
        interrupted.set()

    is_main_thread = threading.current_thread() is threading.main_thread()
    signal_numbers: list[int] = [signal.SIGINT, *termination_signals()] if is_main_thread else []
    handlers = {number: handler for number in signal_numbers if callable(handler := signal.getsignal(number))}
    for number in handlers:
        signal.signal(number, defer)
    try:
        yield interrupted
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for number in received_signals:
            handlers[number](number, None)


def on_abort(message: bytes) -> NoReturn:
    """Exit with a one-line error after a failed assertion in ggml, which would otherwise raise a signal."""
    errors = [line for level, line in _state.captured or () if level >= logging.ERROR]
    assertion = message.decode(errors="replace").rpartition("/src/")[2]
    reason = "; ".join([*errors, assertion])
    one_line = " ".join(reason.split())
    logs.exit_at_once(f"llama.cpp has aborted ({one_line})", DeviceFailedError.EXIT_STATUS)
