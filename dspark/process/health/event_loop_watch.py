"""Ends a server whose event loop hangs.

The parent would not notice the hang, because heartbeats come from another thread. Clients cannot get an error response
either, because only the event loop could send it. Exiting at least closes their connections.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from dspark.errors import HungError
from dspark.process.health import progress
from dspark.process.health.watchdog import Watchdog
from dspark.process.output import logs


@contextmanager
def exiting_if_hung() -> Iterator[None]:
    """Watch the running event loop during the block, and exit the process if it hangs."""
    loop = asyncio.get_running_loop()
    watchdog = Watchdog("the server's event loop", _exit)

    def note_progress() -> None:
        watchdog.progress_count += 1
        loop.call_later(progress.TICK_S, note_progress)

    note_progress()
    with watchdog.watching(progress.read_deadline_s()):
        yield


def _exit(error: HungError) -> None:
    logs.exit_at_once(f"{error}: start the server again", error.EXIT_STATUS)
