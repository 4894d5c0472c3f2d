"""Finds the downloaded models that `dspark serve --all-models` can offer, under their names in `dspark ls`.

A *store* is the Hugging Face cache, or the model folder of Ollama or LM Studio. Ollama's and LM Studio's models are
*foreign*.
"""

import os
from collections.abc import Iterator
from pathlib import Path

from dspark.app.multi_model.offered_model import OfferedModel
from dspark.app.multi_model.scan_cache import ScanCache
from dspark.app.storage import hub_items, stored_models
from dspark.app.storage.items import is_folder
from dspark.hub import hub_api, hub_cache, lm_studio, ollama
from dspark.hub.model_names import ModelStore, ResolvedName

_LISTER_BY_FOREIGN_STORE = {ModelStore.OLLAMA: ollama.list_models, ModelStore.LM_STUDIO: lm_studio.list_models}


class StoreModels:
    """The fully downloaded models of all stores. A repository is read again only when it has changed."""

    def __init__(self) -> None:
        self._repositories: ScanCache[list[OfferedModel]] = ScanCache()
        self._foreign_models: ScanCache[OfferedModel] = ScanCache()

    def list_all(self) -> Iterator[OfferedModel]:
        """Yield the models of the Hugging Face cache, and then the foreign models."""
        for repository in hub_cache.list_repository_names():
            yield from self._list_repository(repository)
        for store, list_models in _LISTER_BY_FOREIGN_STORE.items():
            for name, files in list_models().items():
                if all(map(os.path.isfile, files)):
                    yield self._describe_foreign_model(name, files[0], store)

    def find(self, resolved: ResolvedName) -> OfferedModel | None:
        """Return the model that `list_all` has for a name, without opening any other repository."""
        if resolved.store in _LISTER_BY_FOREIGN_STORE:
            files = _LISTER_BY_FOREIGN_STORE[resolved.store](resolved.name).get(resolved.name)
            if not files or not all(map(os.path.isfile, files)):
                return None
            return self._describe_foreign_model(resolved.name, files[0], resolved.store)
        if resolved.store is not ModelStore.HUB:
            return None
        repository = resolved.name.partition(":")[0]
        models = self._list_repository(repository) if os.path.isdir(hub_api.folder_of(repository)) else []
        if same_name := [model for model in models if model.name == resolved.name]:
            return same_name[0]
        # Resolve only the folder. Two files of a snapshot with equal contents are symlinks to the same blob.
        path = resolved.find_path()
        real_path = path and Path(os.path.realpath(path.parent), path.name)
        return next((model for model in models if model.path in (path, real_path)), None)

    def forget(self) -> None:
        """Clear the caches, so that each model is inspected again."""
        self._repositories.clear()
        self._foreign_models.clear()

    def _list_repository(self, repository: str) -> list[OfferedModel]:
        return self._repositories.get(repository, lambda: _read_repository(repository))

    def _describe_foreign_model(self, name: str, file: Path, store: ModelStore) -> OfferedModel:
        def read() -> tuple[OfferedModel, list[Path]]:
            summary = stored_models.inspect_foreign_model(name, file, store).summary
            manifests = [ollama.find_manifest_file(name)] if store is ModelStore.OLLAMA else []
            # Watch the hub's cache too, because a repository of the same name takes precedence once it is downloaded.
            hub_snapshots = hub_api.folder_of(name.partition(":")[0]) / "snapshots"
            return OfferedModel(name, name, file, summary=summary), [file, hub_snapshots, *filter(None, manifests)]

        return self._foreign_models.get((name, file), read)


def _read_repository(repository: str) -> tuple[list[OfferedModel], set[Path]]:
    """Return a repository's models, and the paths that `ScanCache` must watch to notice a change in them."""
    folder = hub_api.folder_of(repository)
    models = []
    watched_paths = {folder}
    for item in hub_items.list_repository(repository):
        # Other programs overwrite the files in `refs` in place, which does not change that folder's mtime.
        watched_paths |= {
            path for path, entry in item.entries.items() if is_folder(entry) or path.parent.name == "refs"
        }
        if stored_model := stored_models.inspect_item(item):
            models.append(OfferedModel(item.name, item.name, stored_model.path, summary=stored_model.summary))
            watched_paths.add(stored_model.path / "config.json" if stored_model.path.is_dir() else stored_model.path)
    return models, watched_paths
