"""Decides which ready replicas get requests.

A replica that restarts loads whatever the model's files hold by then. If they differ from those of the serving
replicas, one request would get two different answers. So it waits until none of those serves any more.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from dspark.app.diagnostics import pool_table, replica_status
from dspark.errors import UserError

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Candidate:
    """One process of a replica. `facts` are those of its /ready route, once it has answered."""

    url: str
    facts: Mapping[str, Any] | None = None
    is_seated: bool = False
    is_reported: bool = False


class Seating:
    """The router's seats. A replica's seat is its number."""

    def __init__(self) -> None:
        self._candidates: dict[tuple[int, int], _Candidate] = {}

    @property
    def seats(self) -> dict[int, str]:
        """The URL in each taken seat."""
        return {seat: one.url for (seat, _), one in self._candidates.items() if one.is_seated}

    @property
    def is_settled(self) -> bool:
        """Whether every ready replica has been compared."""
        return all(one.facts is not None for one in self._candidates.values())

    def update(self, ready_urls: Mapping[tuple[int, int], str]) -> None:
        """Seat the replicas that may serve. `ready_urls` has each ready one, by its number and its process id."""
        self._candidates = {key: self._candidates.get(key) or _Candidate(url) for key, url in ready_urls.items()}
        for (number, _), candidate in self._candidates.items():
            if candidate.facts is None:
                with suppress(UserError):  # the next update asks again, and a replica that hangs is restarted
                    candidate.facts = pool_table.fetch(candidate.url)
            if candidate.facts is None or candidate.is_seated:
                continue
            serving = [one.facts or {} for one in self._candidates.values() if one.is_seated]
            changed = replica_status.find_differences([candidate.facts, *serving], replica_status.FROM_FILES)
            candidate.is_seated = not changed
            if candidate.is_seated and candidate.is_reported:
                logger.warning("replica %d gets requests now, since no replica with the old files is left", number)
            elif not candidate.is_seated and not candidate.is_reported:
                candidate.is_reported = True
                logger.warning(
                    "replica %d gets no requests, because its %s differ from those of the serving replicas: "
                    "restart the server",
                    number,
                    changed,
                )
