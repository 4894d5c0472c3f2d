"""Implements `dspark ls`: finds everything that dspark has stored, and the models of Ollama and LM Studio.

Each line of the list is a `StoredItem`: a model, a cache, or an *add-on*, which is an optional package of `dspark
install`. An item's *entries* are its files and folders, and its `ModelSummary` says whether it can be served.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from dspark.app.instances import registry
from dspark.app.storage import hub_items, stored_models
from dspark.app.storage.items import (
    DSPARK,
    Entries,
    StoredItem,
    format_size,
    merge_entries,
    real_path,
    scan,
    size_bytes,
)
from dspark.hub import lm_studio, ollama
from dspark.hub.hub_api import assets_folder
from dspark.models.engines.llama_cpp.rpc import tensor_cache
from dspark.process.installation import addons
from dspark.process.output import tables
from dspark.startup.model_summary import ModelSummary


def list_items() -> list[StoredItem]:
    """Return all models, the caches that are not empty, and the add-ons."""
    caches = [cache for cache in _list_caches() if size_bytes(cache.entries) or os.path.islink(cache.path)]
    items = [*hub_items.list_items(), *_list_models_of_other_programs(), *caches]
    for name, path in addons.installed().items():
        items.append(StoredItem(name=name, kind="add-on", path=path, entries=scan(path), note="from `dspark install`"))
    return items


def _list_models_of_other_programs() -> Iterator[StoredItem]:
    for owner, models in {"Ollama": ollama.list_models(), "LM Studio": lm_studio.list_models()}.items():
        for name, files in models.items():
            yield StoredItem(
                name=name,
                kind="model",
                path=files[0],
                entries=_scan_all([*files, *map(real_path, files)]),
                owner=owner,
                note=f"belongs to {owner}",
                is_complete=all(map(os.path.isfile, files)),
            )


def _list_caches() -> Iterator[StoredItem]:
    def cache(name: str, note: str, *folders: Path) -> StoredItem:
        locks = [(folder, "*/lock") for folder in folders]
        shown_path = next(filter(os.path.lexists, folders), folders[0])
        return StoredItem(name=name, kind="cache", path=shown_path, entries=_scan_all(folders), note=note, locks=locks)

    lent_folder = tensor_cache.default_folder()
    yield cache("joined", "weights that `dspark join` has fetched", assets_folder("joined"))
    yield cache("lent", "layers that other machines have offloaded to this one", lent_folder)
    yield cache("worker-parts", "the parts of targets that workers read", assets_folder("parts"))
    metadata_folders = [*map(assets_folder, ("identities", "pieces", "refusals")), lent_folder.with_name("llama.cpp")]
    yield cache("metadata", "digests and facts about models", *metadata_folders)
    yield from _list_logs()


def _list_logs() -> Iterator[StoredItem]:
    try:
        state_folder = registry.state_root()
    except RuntimeError:  # a user without a home has none
        return
    log_entries = {path: entry for path, entry in scan(state_folder).items() if path.name.endswith((".log", ".log.1"))}
    note = "logs of clusters and background servers"
    yield StoredItem(
        name="logs", kind="cache", path=state_folder, entries=log_entries, note=note, locks=[(state_folder, "**/*lock")]
    )


def _scan_all(paths: Sequence[Path]) -> Entries:
    return {entry_path: entry for path in paths for entry_path, entry in scan(path).items()}


def total_bytes(items: Sequence[StoredItem]) -> int:
    """Return the size of the items that dspark may delete. A file that several of them share counts once."""
    return size_bytes(merge_entries([item for item in items if item.owner == DSPARK]))


def summarize_models(items: Sequence[StoredItem]) -> dict[StoredItem, ModelSummary]:
    """Return what is known of each item that is a complete model."""
    return {item: stored_model.summary for item in items if (stored_model := stored_models.inspect_item(item))}


def as_json(item: StoredItem, summary: ModelSummary | None = None) -> dict[str, object]:
    return {
        "name": item.name,
        "kind": item.kind,
        "owner": item.owner,
        "size_bytes": size_bytes(item.entries),
        "complete": item.is_complete,
        "path": str(item.path),
        **({"refusal": summary.refusal} if summary else {}),
    }


def as_text(items: Sequence[StoredItem], summaries: Mapping[StoredItem, ModelSummary]) -> str:
    if not items:
        return "Nothing is stored yet. `dspark ls --suggest` names models that fit this machine."
    rows = [["NAME", "KIND", "SIZE", ""]]
    refusals = {}
    for item in items:
        notes = [item.note] if item.is_complete else ["incomplete", item.note or "`dspark pull` resumes a download"]
        summary = summaries.get(item)
        if summary and summary.is_drafter:
            notes.append("a drafter")
        elif summary and summary.is_embedding_model:
            notes.append("a reranker" if summary.is_cross_encoder else "an embedding model")
        elif summary and summary.refusal:
            notes.append("cannot be served")
            refusals[item.name] = summary.refusal
        rows.append([item.name, item.kind, format_size(size_bytes(item.entries)), "; ".join(filter(None, notes))])
    paragraphs = [
        tables.as_columns(rows, str.ljust),
        *stored_models.describe_refusals(refusals),
        f"`dspark rm NAME` can free up to {format_size(total_bytes(items))}.",
    ]
    return "\n\n".join(paragraphs)
