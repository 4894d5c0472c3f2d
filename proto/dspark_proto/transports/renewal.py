"""Keys and certificates that are read again when their files change, so that a renewal needs no restart."""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path

from .base import TransportError

logger = logging.getLogger(__name__)


class AutoReloaded[Loaded]:
    """Caches the result of ``load`` until one of ``paths`` changes. Only the first load may raise TransportError."""

    def __init__(self, paths: Sequence[Path], load: Callable[[], Loaded]) -> None:
        self._paths = paths
        self._load = load
        self._stamps = [_stamp(path) for path in paths]
        self._loaded = load()

    def current(self) -> Loaded:
        """Return the keys for a new connection, and reload them first if their files have changed.

        The old keys stay if the files cannot be used, as when a certificate has been replaced before its key.
        """
        stamps = [_stamp(path) for path in self._paths]
        if stamps != self._stamps:
            self._stamps = stamps
            try:
                self._loaded = self._load()
            except TransportError as error:
                logger.warning("%s (the keys in use stay)", error, extra={"fields": {"event": "renewal_failed"}})
            else:
                names = ", ".join(map(str, self._paths))
                logger.info("read %s again after a change", names, extra={"fields": {"event": "renewed"}})
        return self._loaded


def _stamp(path: Path) -> tuple[int, ...]:
    """Return a value that changes when the file is written, chmod-ed or replaced, even behind a symbolic link."""
    try:
        status = path.stat()
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_ctime_ns, status.st_mtime_ns  # Windows' ctime never changes
