"""Lets `dspark stop` find and end this server, rotates its log, and can end it together with its parent process.

The server publishes a record in its own folder (see `registry`), and looks there once a second for a stop request.
"""

import logging
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from dspark import system
from dspark.app.instances import registry
from dspark.errors import UserError
from dspark.process.children import link
from dspark.process.children.signals import exit_on_signals
from dspark.process.output import live_line

logger = logging.getLogger(__name__)

MAX_LOG_BYTES = 64 << 20


@contextmanager
def registered(record: registry.InstanceRecord, background_folder: Path | None) -> Iterator[Callable[[], None]]:
    """Let other commands find and stop this server during the block, and yield a function that marks it as ready.

    `background_folder` is the folder that `dspark serve -d` has made for it. A server in the foreground also runs
    where it cannot write a record, as in a read-only container.
    """
    folder = _try_to_publish(record, background_folder)
    if folder is None:
        yield lambda: None
        return

    def mark_ready() -> None:
        with suppress(OSError):
            (folder / registry.READY_FILE).touch()

    def poll() -> None:
        with suppress(OSError):
            (folder / registry.STOP_FILE).unlink()  # this fails unless a stop is requested
            logger.info("stopping, as `dspark stop` has asked")
            system.terminate_main_thread()
        if background_folder:
            with suppress(OSError):
                _rotate_log(folder / registry.LOG_FILE)

    try:
        with live_line.call_every_second(poll):
            yield mark_ready
    finally:
        if background_folder is None:
            shutil.rmtree(folder, ignore_errors=True)


def _try_to_publish(record: registry.InstanceRecord, background_folder: Path | None) -> Path | None:
    try:
        folder = background_folder or registry.create_folder()
        registry.publish(folder, record)
    except (OSError, RuntimeError) as error:
        if background_folder:
            raise UserError(f"--detach: {error}: set XDG_STATE_HOME to a folder that you can write to") from None
        logger.debug("`dspark run` and `dspark stop` will not find this server: %s", error)
        return None
    return folder


def _rotate_log(log: Path) -> None:
    """Move the text of a long log to a second file. It is copied, because child processes keep the log open."""
    if log.stat().st_size > MAX_LOG_BYTES:
        shutil.copy(log, f"{log}.1")
        os.ftruncate(sys.stdout.fileno(), 0)
        os.lseek(sys.stdout.fileno(), 0, os.SEEK_SET)  # on Windows, an inherited file is not in append mode


def tie_to_parent(parent_pid: int) -> AbstractContextManager[None]:
    """End this server with its parent, even a killed parent. In the returned block, SIGTERM lets it clean up."""
    link.end_with_parent(parent_pid)
    return exit_on_signals(is_ending=link.is_stopping)
