"""Lists the models of a multi-model server as they are on disk now, and looks up the name in a client's request.

`ModelDiscovery` reads the disk, which blocks, so this module calls it in threads and caches its listing. It adds the
loaded models from the `ModelPool`. A *refused* model is one that was found but cannot be served. A *section* is a
model's entry in the --config file.

Invariants:

- Each request looks at its model's files, so a model that has been replaced does not answer with its old weights.
- A loaded model keeps answering under its names when its files have vanished, hang, or can no longer be served.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from dspark.app.forwarding import model_choice
from dspark.app.instances.served_models import UNAVAILABLE_CODE
from dspark.app.multi_model.discovery import ModelDiscovery
from dspark.app.multi_model.model_server import ModelServer
from dspark.app.multi_model.offered_model import OfferedModel
from dspark.app.multi_model.pool import ModelPool
from dspark.app.serving import default_pair
from dspark.hub.model_names import AmbiguousNameError
from dspark.process.installation import packages
from dspark_spark.requests.errors import ApiError, bad_request, clip, unavailable

LIST_MAX_AGE_S = 5.0
"""The age up to which a listing is reused, since clients poll /v1/models."""
DISK_TIMEOUT_S = 120.0
"""The longest wait for the disk, which may be a network share that has stopped answering."""
LOADED_MODEL_TIMEOUT_S = 10.0
"""The longest wait for the disk before a loaded model answers without a look at its files."""
_MAX_REQUESTED_NAMES = 1024
_DISK_THREADS = ThreadPoolExecutor(thread_name_prefix="dspark-catalog")
"""The threads that read the disk. A disk that hangs, or a flood of unknown names, must not block /metrics."""
_LOADED_MODEL_THREADS = ThreadPoolExecutor(thread_name_prefix="dspark-loaded")
"""The threads that look up the names of loaded models, which such a flood must not delay either."""


class ModelCatalog:
    """The event loop's view of a `ModelDiscovery`, completed by the loaded models."""

    def __init__(self, discovery: ModelDiscovery, pool: ModelPool) -> None:
        self.discovery = discovery
        self._pool = pool
        self._scan_lock = asyncio.Lock()
        self._scanned_at_s = time.monotonic()
        self.scanned = discovery.scan()
        """The result of the scan at start-up, including the models that cannot be served."""
        self._listed_models = _order_for_listing(self.scanned)
        self._latest_versions: dict[str, OfferedModel] = {}
        """Each model as it was last found on disk, by its name, unless that name was ambiguous."""
        self._model_name_by_requested_name: dict[str, str] = {}
        """The name of the model that each requested name last stood for, the most recent request last."""
        self._overdue_lookups: dict[str, asyncio.Task[OfferedModel]] = {}
        """The lookup that still waits for the disk, for each loaded model that has one."""

    async def list_models(self) -> list[OfferedModel]:
        """Return the models that can be served, the most recently used first, and embedding models last.

        Raises ApiError 503.
        """
        oldest_valid_scan_s = time.monotonic() - LIST_MAX_AGE_S
        async with self._scan_lock:
            if self._scanned_at_s <= oldest_valid_scan_s:
                await self._rescan()
        pooled_models = self._pool.models
        requested_models = {
            name: pooled.ready_server.model for name, pooled in pooled_models.items() if pooled.ready_server
        }
        requested_models |= {name: self._listed_models[name] for name in pooled_models if name in self._listed_models}
        used_names = [name for name in requested_models if pooled_models[name].load_count]
        used_names.sort(key=lambda name: -pooled_models[name].last_used_s)
        models = {name: requested_models[name] for name in used_names} | self._listed_models
        # Many clients chat with the first model.
        return sorted(models.values(), key=lambda model: model.summary.is_embedding_model)

    async def look_up(self, name: str) -> OfferedModel:
        """Return the model that a client has named, as it is on disk now. Raises ApiError 400, 404 or 503."""
        try:
            if self.find_loaded(name):
                matches = await _read_disk(lambda: self.discovery.find_for_loaded(name), _LOADED_MODEL_THREADS)
            else:
                matches = await _read_disk(lambda: self.discovery.find(name))
        except AmbiguousNameError as error:
            raise bad_request(str(error), "model", "model_ambiguous") from None
        servable = [model for model in matches if not model.is_refused]
        is_new = len(servable) == 1 and servable[0].name not in self._listed_models
        if is_new or (name in self._listed_models and len(servable) != 1):
            self._scanned_at_s = -math.inf  # the next listing must not contradict this answer
        # A section keeps its name even if its files are missing, so no other model of that name may answer for it.
        claimants = [model for model in matches if model.section or not model.is_refused]
        if len(claimants) > 1:
            for model in claimants:
                self._latest_versions.pop(model.name, None)
            raise model_choice.explain_ambiguity(name, (model.name for model in claimants))
        if servable:
            self._latest_versions[servable[0].name] = servable[0]
            self._remember_requested_name(name, servable[0])
            return servable[0]
        if loaded_model := await self._find_loaded_without_files(name, matches[0] if matches else None):
            self._latest_versions[loaded_model.name] = loaded_model
            return loaded_model
        raise _explain_refusal(name, matches[0]) if matches else model_choice.explain_absence(name)

    async def look_up_for_request(self, name: str) -> OfferedModel:
        """Return the same as `look_up`, unless the disk hangs and a loaded model has exactly this name."""
        loaded = self.find_loaded(name)
        latest = self._latest_versions.get(loaded.name) if loaded else None
        if latest is None:
            return await self.look_up(name)
        if latest.name in self._overdue_lookups:
            return latest
        lookup = asyncio.create_task(self.look_up(name))
        lookup.add_done_callback(lambda _: self._forget_lookup(latest.name, lookup))
        await asyncio.wait([lookup], timeout=LOADED_MODEL_TIMEOUT_S)
        if lookup.done():
            return lookup.result()
        self._overdue_lookups[latest.name] = lookup
        return latest

    def _forget_lookup(self, name: str, lookup: asyncio.Task[OfferedModel]) -> None:
        if self._overdue_lookups.get(name) is lookup:
            del self._overdue_lookups[name]
        if not lookup.cancelled():
            lookup.exception()  # asyncio would log an error that no request has waited for

    def find_server(self, model: OfferedModel) -> ModelServer | None:
        """Return the server of a loaded model, or None."""
        pooled = self._pool.models.get(model.name)
        return pooled.ready_server if pooled else None

    def find_loaded(self, name: str) -> OfferedModel | None:
        """Return the loaded model that has exactly this name or alias, without looking at the disk."""
        return next((model for model in self._list_loaded() if name in model.names), None)

    def _list_loaded(self) -> list[OfferedModel]:
        return [pooled.ready_server.model for pooled in self._pool.models.values() if pooled.ready_server]

    def _remember_requested_name(self, name: str, model: OfferedModel) -> None:
        self._model_name_by_requested_name.pop(name, None)
        self._model_name_by_requested_name[name] = model.name
        if len(self._model_name_by_requested_name) > _MAX_REQUESTED_NAMES:
            del self._model_name_by_requested_name[next(iter(self._model_name_by_requested_name))]

    async def _find_loaded_without_files(self, name: str, refused_model: OfferedModel | None) -> OfferedModel | None:
        """Return the loaded model that a name stood for while its files were in order, or None.

        `refused_model` is what the name stands for on the disk now.
        """
        full_name = refused_model.name if refused_model else name
        if loaded_model := self.find_loaded(full_name):
            return loaded_model
        if refused_model and refused_model.is_named_by_server:
            return None
        last_resolved_name = self._model_name_by_requested_name.get(name)
        candidates = [model for model in self._list_loaded() if model.name == last_resolved_name]
        candidates = candidates or [model for model in self._list_loaded() if model.has_short_form(full_name)]
        if len(candidates) != 1:
            return None
        # While a model is on the disk, only `ModelDiscovery` decides which names it has.
        with suppress(AmbiguousNameError):
            on_disk = await _read_disk(lambda: self.discovery.find(candidates[0].name))
            if all(model.is_refused for model in on_disk):
                return candidates[0]
        return None

    async def _rescan(self) -> None:
        started_s = time.monotonic()
        self._listed_models = await _read_disk(lambda: _order_for_listing(self.discovery.scan()))
        self._scanned_at_s = started_s


async def _read_disk[Result](read: Callable[[], Result], threads: ThreadPoolExecutor = _DISK_THREADS) -> Result:
    try:
        async with asyncio.timeout(DISK_TIMEOUT_S):  # `wait_for` can lose the cancellation of a client that has left
            return await asyncio.get_running_loop().run_in_executor(threads, read)
    except TimeoutError:
        message = f"the server's disk has not answered within {DISK_TIMEOUT_S:g} s; check the folders of its models"
        raise unavailable(message, "server_busy", 1) from None


def _order_for_listing(models: list[OfferedModel]) -> dict[str, OfferedModel]:
    """Return the models that can be served by their names. Many clients chat with the first.

    A name that several models have is left out, since requests for it are refused.
    """

    def rank(model: OfferedModel) -> tuple[bool, bool, bool, str]:
        summary = model.summary
        return summary.is_damaged_gguf, not summary.is_for_chat, model.name != default_pair.TARGET, model.name

    servable = sorted((model for model in models if not model.is_refused), key=rank)
    name_counts = Counter(model.name for model in servable)
    return {model.name: model for model in servable if name_counts[model.name] == 1}


def _explain_refusal(name: str, model: OfferedModel) -> ApiError:
    # Clients are not told any paths, and the full installation command has the path of the program.
    reason = str(model.summary.refusal).replace(packages.install_remedy("llama"), "dspark install llama")
    code = UNAVAILABLE_CODE if model.is_named_by_server else "model_not_found"
    return ApiError(404, f"the model {clip(name)!r} cannot be served: {reason}", param="model", code=code)
