"""Keys and certificates that are read again when their files change, so that a renewal needs no restart."""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from .access_file import AccessFile, file_stamp
from .base import TransportError

logger = logging.getLogger(__name__)


class AutoReloaded[Loaded]:
    """Caches the result of ``load`` until one of ``paths`` changes. Only the first load may raise TransportError.

    ``paths`` hold this end's own keys. If ``load`` also uses the keys of the other ends, ``trusted`` has their file,
    and a function whose result trusts nobody.
    """

    def __init__(
        self,
        paths: Sequence[Path],
        load: Callable[[], Loaded],
        trusted: tuple[AccessFile[Any], Callable[[], Loaded]] | None = None,
    ) -> None:
        self._paths = paths
        self._load = load
        self._trusted = trusted
        self._stamps = [file_stamp(path) for path in paths]
        self._trusted_keys = self._read_trusted_keys()
        self._loaded = load()

    def current(self) -> Loaded:
        """Return the keys for a new connection, and reload them first if their files have changed.

        The old keys stay if the files cannot be used, as when a certificate has been replaced before its key. But they
        never stay once the trusted keys have changed, since they would admit a peer that has been revoked.
        """
        stamps = [file_stamp(path) for path in self._paths]
        trusted_keys = self._read_trusted_keys()
        has_other_peers = trusted_keys != self._trusted_keys
        if stamps == self._stamps and not has_other_peers:
            return self._loaded
        self._stamps = stamps
        self._trusted_keys = trusted_keys
        try:
            self._loaded = self._load()
        except TransportError as error:
            consequence = "the keys in use stay"
            if self._trusted and has_other_peers:
                _, trust_nobody = self._trusted
                self._loaded = trust_nobody()
                consequence = "no new connection comes about"
            logger.warning("%s (%s)", error, consequence, extra={"fields": {"event": "renewal_failed"}})
        else:
            names = ", ".join(map(str, self._paths))
            logger.info("read %s again after a change", names, extra={"fields": {"event": "renewed"}})
        return self._loaded

    def _read_trusted_keys(self) -> tuple[object, ...]:
        return self._trusted[0].current() if self._trusted else ()
