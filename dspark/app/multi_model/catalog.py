"""The gateway's list of models, which follows the disk, and the lookup of a client's name in it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from dspark.app.multi_model import discovery
from dspark.app.multi_model.discovery import OfferedModel
from dspark.app.multi_model.model_server import ModelServer
from dspark.app.multi_model.pool import ModelPool
from dspark_spark.requests.errors import ApiError, bad_request, clip


class Catalog:
    """The result of the latest `scan`, and the loaded models whose files have vanished since."""

    def __init__(self, scan: Callable[[], list[OfferedModel]], pool: ModelPool) -> None:
        self._scan = scan
        self._pool = pool
        self._scan_lock = asyncio.Lock()
        self._scanned_at_s = time.monotonic()
        self._on_disk = scan()

    @property
    def models(self) -> list[OfferedModel]:
        names = {model.name for model in self._on_disk}
        loaded = [model.ready_server.model for model in self._pool.models.values() if model.ready_server]
        return [*self._on_disk, *(model for model in loaded if model.name not in names)]

    async def refresh(self, max_age_s: float = 0) -> None:
        """Scan the disk, unless a scan has begun since `max_age_s` before this call."""
        oldest_s = time.monotonic() - max_age_s
        async with self._scan_lock:
            if self._scanned_at_s <= oldest_s:
                started_s = time.monotonic()
                self._on_disk = await asyncio.to_thread(self._scan)
                self._scanned_at_s = started_s

    def find_server(self, name: str) -> ModelServer | None:
        """Return the server of a loaded model, or None for any other name."""
        matches = discovery.select(name, self.models)
        pooled = self._pool.models.get(matches[0].name) if len(matches) == 1 else None
        return pooled.ready_server if pooled else None

    def find_model(self, name: str) -> OfferedModel:
        """Return the model that a client has named. Raises ApiError 400 or 404."""
        matches = discovery.select(name, self.models)
        if not matches:
            remedy = "/v1/models lists the models of this server, which downloads none"
            message = f"the model {clip(name)!r} does not exist; {remedy}"
            raise ApiError(404, message, param="model", code="model_not_found")
        if len(matches) > 1:
            names = sorted({model.name for model in matches})
            remedy = f"give {' or '.join(names)}" if len(names) > 1 else "rename one of them on the server"
            raise bad_request(f"{clip(name)!r} stands for several models; {remedy}", "model", "model_ambiguous")
        return matches[0]
