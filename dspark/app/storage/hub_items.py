"""Lists the Hugging Face cache for `dspark ls` and `rm`. Each GGUF is one item, and so is the rest of a repository.

In a repository's folder, each commit's *snapshot* links to *blobs*, which hold the contents. An item's *entries* are
all the files, links and folders that it needs, and items may share some. huggingface_hub's `scan_cache_dir` is not
used, because it omits damaged repositories and follows links out of the cache.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from copy import replace
from pathlib import Path

from dspark.app.storage.items import Entries, StoredItem, is_folder, real_path, scan
from dspark.hub import choices, hub_api, hub_cache, notes, versions
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import for_text, gguf_files, listed_weights, visible_files

_SHARED_BLOB = re.compile(r"blobs/[0-9a-f]{2}/[0-9a-f]{64}")
"""The path of a file that huggingface_hub stores once for all repositories. Their blobs are then links to that file."""
_BOOKKEEPING_FOLDERS = ("refs", "trees", notes.FOLDER)
"""The visible folders of a repository that only describe its files."""


def list_items() -> Iterator[StoredItem]:
    """Yield the items of all model repositories in the cache."""
    folders = hub_cache.list_repositories()
    if not folders:
        return
    entries_by_repository = {repository: scan(folder) for repository, folder in folders.items()}
    cache_folder = next(iter(folders.values())).parent
    shared_blobs = _find_shared_blobs(
        cache_folder, {path for entries in entries_by_repository.values() for path in entries}
    )
    for repository, folder in folders.items():
        for item in _split_repository(_describe_repository(repository, folder, entries_by_repository[repository])):
            for link in item.entries.keys() & shared_blobs.keys():
                item.entries.update(shared_blobs[link])
            yield item


def list_repository(repository: str) -> Iterator[StoredItem]:
    """Yield one repository's items. Their entries lack the files that the cache shares between repositories."""
    in_cache = hub_api.folder_of(repository)
    folder = real_path(in_cache.parent) / in_cache.name
    return _split_repository(_describe_repository(repository, folder, scan(folder)))


def _describe_repository(repository: str, folder: Path, entries: Entries) -> StoredItem:
    locks = [(hub_cache.locks_folder(folder), "*.lock")]
    return StoredItem(name=repository, kind="model", path=folder, entries=entries, repository=repository, locks=locks)


def _find_shared_blobs(cache: Path, model_paths: set[Path]) -> dict[Path, Entries]:
    """Return the shared file for each blob that links to one, unless something else, such as a data set, uses it."""
    links_by_file = defaultdict(set)
    for link in visible_files(cache, "*--*/blobs/*"):
        file = real_path(link)
        if file.is_relative_to(cache) and _SHARED_BLOB.fullmatch(file.relative_to(cache).as_posix()):
            links_by_file[file].add(link)
    shared_blobs: dict[Path, Entries] = {}
    for file, links in links_by_file.items():
        if links <= model_paths:
            shared_blobs |= dict.fromkeys(links, scan(file) | scan(file.with_suffix(".refs")))
    return shared_blobs


def _split_repository(repository_item: StoredItem) -> Iterator[StoredItem]:
    """Yield an item for each GGUF, one for the checkpoint, and one for any other files.

    Every item includes the repository's folders and refs, so that those are deleted only with the last item.
    """
    all_entries = repository_item.entries
    files = {path for path, entry in all_entries.items() if not is_folder(entry) and not path.name.startswith("._")}
    blobs = {path for path in files if path.parent == repository_item.path / "blobs"}
    snapshot_files = {path for path in files if (repository_item.path / "snapshots") in path.parent.parents}
    unknown_files = {path for path in files - blobs - snapshot_files if not _is_bookkeeping(path, repository_item.path)}
    bookkeeping_paths = all_entries.keys() - blobs - snapshot_files - unknown_files
    real_paths = {path: real_path(path) for path in files}

    def entries_of(paths: set[Path]) -> Entries:
        contents = {real_paths[path] for path in paths}
        linked_blobs = {blob for blob in blobs if real_paths[blob] in contents}
        return {path: all_entries[path] for path in paths | linked_blobs | bookkeeping_paths}

    paths_by_gguf = defaultdict(set)  # by the name of a GGUF's first shard, over all snapshots
    for path in sorted(snapshot_files):
        if path.suffix == ".gguf":
            name = "/".join(path.relative_to(repository_item.path / "snapshots").parts[1:])
            paths_by_gguf[gguf_files(name)[0]].add(path)
    remaining_paths = blobs | snapshot_files | unknown_files
    known_names = sorted({*choices.list_known_files(repository_item.name), *paths_by_gguf})
    for name, paths in paths_by_gguf.items():
        entries = entries_of(paths)
        remaining_paths -= entries.keys()
        tags = choices.list_tags(repository_item.name, name, known_names)
        version_in_use = versions.find(repository_item.name, name)
        yield replace(
            repository_item,
            name=f"{repository_item.name}:{tags[0]}",
            other_tags=frozenset(map(str.lower, tags)),
            path=repository_item.path / "snapshots" / version_in_use.name / name if version_in_use else min(paths),
            entries=entries,
            is_complete=any(hub_cache.is_whole(path.parent, path.name) for path in paths),
        )

    has_checkpoint = any(map(_has_weights, visible_files(repository_item.path, "snapshots/*")))
    if has_checkpoint:
        partial_files = {path for path in remaining_paths if path.suffix == ".incomplete"}
        yield replace(repository_item, entries=entries_of(remaining_paths - partial_files))
        remaining_paths = partial_files
    if not has_checkpoint and not paths_by_gguf:
        yield replace(repository_item, entries=entries_of(remaining_paths), is_complete=False)
    elif remaining_paths:  # they need a tag, because the repository's name stands for all of its items
        yield replace(
            repository_item,
            name=f"{repository_item.name}:other-files",
            entries=entries_of(remaining_paths),
            is_complete=False,
        )


def _is_bookkeeping(file: Path, repository_folder: Path) -> bool:
    parts = file.relative_to(repository_folder).parts
    return not parts or parts[0] in _BOOKKEEPING_FOLDERS or any(part.startswith(".") for part in parts)


def list_other_paths() -> list[Path]:
    """Return the paths of the cache's data sets and spaces, which are not listed but may link to a model's files."""
    caches = {folder.parent for folder in hub_cache.list_repositories().values()}
    folders = (folder for cache in caches for folder in visible_files(cache, "*--*"))
    return [folder for folder in folders if not folder.name.startswith("models--")]


def _has_weights(snapshot: Path) -> bool:
    """Return whether a snapshot has all its safetensors, or weights in a layout that other programs read."""
    with suppress(ModelConfigError, OSError):
        names = for_text(snapshot, listed_weights(snapshot))
        if len(names) > 1:
            return all((snapshot / name).is_file() for name in names)
    suffixes = {file.suffix for file in visible_files(snapshot, "**/*")}
    return bool(suffixes & {".safetensors", ".bin", ".pt", ".pth", ".onnx"})
