"""Tells which items of `dspark ls` are models to serve, and why one of them cannot be served.

`dspark ls` and a server of several models both ask here, so that they agree.

A model is *refused* if it cannot be served, and its `ModelSummary` then has the reason. A *store* is the Hugging Face
cache, Ollama or LM Studio. Models of the last two are *foreign*.
"""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dspark.app.storage.items import StoredItem
from dspark.hub import gguf_names, hub, model_names, ollama
from dspark.hub.model_names import ResolvedName
from dspark.hub.stores import ModelStore
from dspark.models.config import ModelConfigError
from dspark.startup.model_summary import ModelSummary, summarize


class StoredModel(NamedTuple):
    """The file or folder that an item's name stands for, and what is known of the model."""

    path: Path
    summary: ModelSummary


def inspect_item(item: StoredItem) -> StoredModel | None:
    """Return an item's model, or None for a cache, an incomplete download, or a file that only accompanies a model."""
    if item.kind != "model" or not item.is_complete:
        return None
    if item.repository is None:
        return inspect_foreign_model(item.name, item.path, ModelStore(item.owner))
    if item.name == item.repository:
        return _check_name(item.name, ModelStore.HUB, _inspect_checkpoint(item.name, item.path))
    if gguf_names.list_models([f"{item.path.parent.name}/{item.path.name}"], is_whole_list=False):
        return _check_name(item.name, ModelStore.HUB, StoredModel(item.path, summarize(item.path)))
    return None


def inspect_foreign_model(name: str, file: Path, owner: ModelStore) -> StoredModel:
    """Return a model of Ollama or LM Studio."""
    if owner is ModelStore.OLLAMA:
        try:
            ollama.find(name)
        except ModelConfigError as error:  # such as an adapter in its manifest
            return StoredModel(file, ModelSummary(refusal=str(error).replace(str(file), "its file")))
    return _check_name(name, owner, StoredModel(file, summarize(file)))


def _check_name(name: str, store: ModelStore, model: StoredModel) -> StoredModel:
    """Return the model, marked as refused if its listed `name` does not resolve back to it."""
    if model.summary.refusal and not model.summary.is_damaged_gguf:
        return model
    problem = "commands do not accept its name"
    with suppress(ModelConfigError):
        resolved = model_names.resolve_stored(name)
        if resolved == ResolvedName(name, store):
            return model
        if resolved.store is not ModelStore.NONE:
            problem = "its name stands for another model"
    refusal = f"{problem}: name it by its path, which `dspark ls --json` shows"
    return StoredModel(model.path, ModelSummary(refusal=refusal))


def _inspect_checkpoint(repository: str, repository_folder: Path) -> StoredModel:
    incomplete_summary = ModelSummary(
        refusal="the cache lacks its safetensors weights, its tokenizer or its configuration: `dspark pull` fetches "
        "them if the hub has them"
    )
    try:
        path = model_names.find_cached(repository)
        is_whole = hub.is_cached(repository)
    except ModelConfigError, OSError:  # a damaged repository must not hide the others
        return StoredModel(repository_folder, incomplete_summary)
    if path is None:
        return StoredModel(repository_folder, incomplete_summary)
    summary = summarize(path)
    return StoredModel(path, summary if is_whole or summary.refusal else incomplete_summary)


def describe_refusals(refusals: dict[str, str]) -> list[str]:
    """Return a line for each distinct reason in `refusals`, which has the reasons by the models' names."""
    names_by_reason: dict[str, list[str]] = {}
    for name, reason in refusals.items():
        names_by_reason.setdefault(reason, []).append(name)
    return [f"{', '.join(names)} cannot be served: {reason}" for reason, names in names_by_reason.items()]
