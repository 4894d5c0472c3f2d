"""Runs the Jinja chat template: in the calling thread for a small request, and in a child process for a large one.

Jinja holds the GIL, and the engine needs the GIL several times in each step. A child can also be killed when its client
leaves, and its memory can be limited. Each thread that renders at the same moment has a child of its own.
"""

import json
import logging
import queue
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from dspark import system
from dspark.models.text import chat_template
from dspark.models.text.chat_renderer import ChatRenderer, ChatTemplateInput, render_hook
from dspark.process.calls.parent import ChildConnection, ChildError, ChildProcess, ChildTimeoutError
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import bad_request, unavailable
from dspark_spark.requests.text_limit import Encode, TextLimit

logger = logging.getLogger(__name__)

RENDER_TIMEOUT_S = 300.0
"""The time limit of one rendering. Some templates, such as Gemma 4's, take time quadratic in the history."""
FULL_PRIORITY_S = 1.0
"""The time after which a rendering's OS priority is lowered in favour of the engine. Ordinary chats are far faster."""


class _RenderProcess:
    """A child that runs `dspark.models.text.render_process`, for one thread at a time."""

    def __init__(self) -> None:
        self._child = ChildProcess(
            "the chat template's process",
            "dspark.models.text.render_process",
            expected_errors=(ValueError, RecursionError, MemoryError),
        )
        self._loaded_renderer: tuple[ChildConnection, ChatRenderer] | None = None

    def render(self, renderer: ChatRenderer, chat: ChatTemplateInput) -> str:
        """Return what `renderer.render` would. Raises its errors, ChildError, MemoryError or CancelledError."""
        fixed_time = chat_template.fixed_time.get()
        payload = json.dumps(chat).encode()
        connection = self._child.connect()
        call = partial(connection.call, timeout_s=RENDER_TIMEOUT_S, while_waiting=preparation.raise_if_cancelled)
        has_low_priority = False

        def check_progress(started_s: float) -> None:
            nonlocal has_low_priority
            preparation.raise_if_cancelled()
            if not has_low_priority and time.monotonic() - started_s > FULL_PRIORITY_S:
                system.lower_priority(connection.pid)
                has_low_priority = True

        try:
            if self._loaded_renderer != (connection, renderer):
                call("load", payload=json.dumps(renderer.describe()).encode())
                self._loaded_renderer = (connection, renderer)
            while_rendering = partial(check_progress, time.monotonic())
            reply = call(
                "render", fixed_time and fixed_time.isoformat(), payload=payload, while_waiting=while_rendering
            )
            return reply.payload.decode("unicode_escape")
        except ValueError, RecursionError:
            raise
        except BaseException:
            connection.close()  # the child may still be rendering, or may have reached its memory limit
            raise
        finally:
            if has_low_priority:
                connection.close()  # a priority cannot be raised again, and the next chat must not inherit it


_idle_processes: queue.LifoQueue[_RenderProcess] = queue.LifoQueue()
"""The processes that no thread is using. LIFO order reuses a started child before another one is started."""
for _ in range(preparation.THREADS_PER_POOL):
    _idle_processes.put(_RenderProcess())


@contextmanager
def rendering_within(limit: TextLimit, image_markers: Sequence[str] = ()) -> Iterator[None]:
    """Make every chat rendering in the `with` block cancellable, and apply the size `limit` to its text."""

    def render(renderer: ChatRenderer, chat: ChatTemplateInput, encode: Encode) -> str:
        preparation.raise_if_cancelled()
        text = _render_in_child(renderer, chat, limit.param) if preparation.is_large() else renderer.render(chat)
        return limit.apply(text, encode, image_markers)

    token = render_hook.set(render)
    try:
        yield
    finally:
        render_hook.reset(token)


def _render_in_child(renderer: ChatRenderer, chat: ChatTemplateInput, param: str) -> str:
    process = _idle_processes.get_nowait()  # there is one for each thread of the pool of large requests
    try:
        return process.render(renderer, chat)
    except MemoryError:
        raise bad_request(f"{param}: the chat template needs too much memory for them; send less", param) from None
    except ChildTimeoutError:
        message = f"{param}: the chat template needs more than {RENDER_TIMEOUT_S:g} s for them; send fewer"
        raise bad_request(message, param) from None
    except ChildError as error:
        logger.exception("a chat could not be rendered")
        raise unavailable("the chat could not be rendered; see the server's log", "server_busy", 1) from error
    finally:
        _idle_processes.put(process)
