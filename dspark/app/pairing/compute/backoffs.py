"""Tracks when a server may try again to split its model with a guest that it has dismissed.

A guest is dismissed because it has failed, because the predicted speedup is too low, or as a standby that is not needed
yet. Each attempt can pause the server, so the backoff grows exponentially.
Guests are identified by their public keys. The caller passes the time, so that a simulator can use this module.
"""

import math
from collections.abc import Mapping

from msgspec import Struct

MIN_RETRY_S = 2.0
MAX_RETRY_S = 3600.0
DECLINED_RETRY_S = 600.0
"""The shortest backoff after too low a speedup, which is unlikely to change soon."""
_BACKOFF_FACTOR = 4


class _GuestBackoff(Struct):
    since_s: float
    wait_s: float
    link_address: str | None
    """The backoff ends when the guest's link no longer has this address. With None, it also survives reconnecting."""
    is_standby: bool = False
    """Whether the guest waits until it is needed. `wait_s` then only remembers its previous backoff."""


class GuestBackoffs:
    """The retry backoffs, by guest key. Most end on reconnecting, as a new link may be faster or pass a firewall."""

    def __init__(self) -> None:
        self._backoffs: dict[bytes, _GuestBackoff] = {}
        self._link_addresses: Mapping[bytes, str] = {}

    def note_links(self, links: Mapping[bytes, str]) -> None:
        """Record the address of each connected guest that offers to compute, and clear the backoffs of closed links."""
        self._link_addresses = dict(links)
        self._backoffs = {
            key: backoff
            for key, backoff in self._backoffs.items()
            if backoff.link_address is None or backoff.link_address == links.get(key)
        }

    def list_due(self, now_s: float, max_wait_s: float = math.inf) -> list[bytes]:
        """Return the connected guests that may be tried now, with every backoff capped at `max_wait_s`."""

        def is_due(backoff: _GuestBackoff | None) -> bool:
            if backoff is None:
                return True
            return not backoff.is_standby and now_s >= backoff.since_s + min(backoff.wait_s, max_wait_s)

        return [key for key in self._link_addresses if is_due(self._backoffs.get(key))]

    def add_failure(self, now_s: float, key: bytes, *, outlasts_link: bool) -> None:
        """Back off from a guest after a failure. With `outlasts_link`, reconnecting does not clear the backoff."""
        link_address = None if outlasts_link else self._link_addresses.get(key, "")
        self._backoffs[key] = _GuestBackoff(now_s, self._next_wait_s(key), link_address)

    def add_refusal(self, now_s: float, key: bytes, *, is_hopeless: bool) -> bool:
        """Back off from a guest with too low a speedup, and return whether this is its first refusal in a row.

        With `is_hopeless`, the speedup was far too low, and the backoff lasts until the guest reconnects.
        """
        is_first = self._current_wait_s(key) < DECLINED_RETRY_S
        wait_s = math.inf if is_hopeless else max(self._next_wait_s(key), DECLINED_RETRY_S)
        self._backoffs[key] = _GuestBackoff(now_s, wait_s, self._link_addresses.get(key, ""))
        return is_first

    def add_standby(self, key: bytes) -> None:
        """Leave a guest untried until `wake_standby` is called."""
        link_address = self._link_addresses.get(key, "")
        self._backoffs[key] = _GuestBackoff(-math.inf, self._current_wait_s(key), link_address, is_standby=True)

    def wake_standby(self) -> None:
        """Let every guest on standby be tried again."""
        for backoff in self._backoffs.values():
            backoff.is_standby = False

    def reset(self, key: bytes) -> None:
        self._backoffs.pop(key, None)

    def _current_wait_s(self, key: bytes) -> float:
        return self._backoffs[key].wait_s if key in self._backoffs else 0.0

    def _next_wait_s(self, key: bytes) -> float:
        return min(max(_BACKOFF_FACTOR * self._current_wait_s(key), MIN_RETRY_S), MAX_RETRY_S)
