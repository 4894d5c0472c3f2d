"""Implements `dspark rm`, which deletes models and caches without harming what else uses their files.

An *item* is one line of `dspark ls`, and its *entries* are its files, links and folders. A *short name* is one such as
`qwen3.5:4b`, and an *add-on* is an optional package of `dspark install`.

Invariants:

- A name is only compared with the names of the listed items. No path is ever built from it.
- Only listed entries are deleted, one by one, and only if they are unchanged since they were listed. A folder is
  deleted only when it is empty, and a symbolic link is never followed.
- An entry stays if an item that is not being removed needs it, directly or through symbolic links.

Any other spelling of a name is resolved as `dspark run` does. A short name needs its size tag, and must match a single
downloaded model. A name that is also the path of a model in the working directory is ambiguous.

Files that a cached data set needs stay too, and so do files that Ollama or LM Studio link to. A model that is being
downloaded is refused, also while the download waits for the hub, and so is a cache that a running process has locked.
Running servers that use the model, or may still need the add-on, cause a warning.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dspark.app.instances import registry
from dspark.app.storage import hub_items, links
from dspark.app.storage.items import (
    DSPARK,
    Entries,
    StoredItem,
    format_size,
    is_folder,
    merge_entries,
    real_path,
    scan,
    size_bytes,
)
from dspark.errors import UserError
from dspark.hub import addresses, gguf_names, local_paths, model_names, short_names, wrong_names
from dspark.hub.model_names import ModelStore, ResolvedName
from dspark.models.files.weight_files import visible_files
from dspark.process.output import tables

_MIN_REPORTED_KEPT_BYTES = 1_000_000
"""The size from which kept files are mentioned. A repository's models always share a few small ones."""


@dataclass(frozen=True, slots=True)
class Removal:
    """The items that the user has named, and those of their entries that nothing else needs."""

    items: Sequence[StoredItem]
    entries: Entries

    def describe(self) -> str:
        """Return the text that the user confirms: the items, what stays, and the servers that may be affected."""
        rows = [[item.name, format_size(size_bytes(item.entries)), item.path] for item in self.items]
        lines = [tables.as_columns(rows, str.ljust)]
        if any(item.repository for item in self.items):
            lines.append("Other programs that use the Hugging Face cache lose these models too.")
        for item in self.items:
            if os.path.islink(item.path) and real_path(item.path) not in item.entries:
                lines.append(f"{item.name} is a link to {real_path(item.path)}, which stays.")
        kept_bytes = size_bytes(merge_entries(self.items)) - size_bytes(self.entries)
        if kept_bytes >= _MIN_REPORTED_KEPT_BYTES:
            lines.append(f"{format_size(kept_bytes)} of this stay, because something else needs them.")
        repositories = {item.repository for item in self.items}
        addons = " and ".join(item.name for item in self.items if item.kind == "add-on")
        for server in registry.running():
            target = server.record.target  # a name, or a real path
            if target.partition(":")[0] in repositories or Path(target) in self.entries:
                lines.append(f"warning: a server is running {server.describe()}")
            if server.record.has_several_models and any(repositories):
                lines.append(f"warning: a server is running {server.describe()}: `dspark status` shows which")
            if addons:  # its image encoder and restarted workers import them later
                lines.append(f"warning: a server is running {server.describe()}, and may still need {addons}")
        return "\n".join(lines)

    def without_needed(self, stored: Sequence[StoredItem]) -> Removal:
        """Return the removal without the entries that the other `stored` items need.

        Raises UserError if a model of Ollama or LM Studio needs an entry.
        """
        removed_item_keys = {(item.kind, item.path, item.name) for item in self.items}
        needed_paths = links.find_targets(path for folder in hub_items.list_other_paths() for path in scan(folder))
        for other_item in stored:
            if (other_item.kind, other_item.path, other_item.name) in removed_item_keys:
                continue
            paths = other_item.entries.keys() | links.find_targets(other_item.entries)
            if other_item.owner != DSPARK:
                if shared_paths := paths & self.entries.keys():
                    owner = other_item.owner
                    raise UserError(f"{owner}'s {other_item.name} uses {min(shared_paths)}: remove it in {owner} first")
                paths |= links.find_targets(visible_files(other_item.path.parent, "*"))  # such as its image encoder
            needed_paths |= paths
        # huggingface_hub reports a repository as corrupt if it has blobs but no `snapshots` folder.
        needed_paths |= {path.parent.with_name("snapshots") for path in needed_paths if path.parent.name == "blobs"}
        return Removal(self.items, {path: entry for path, entry in self.entries.items() if path not in needed_paths})

    def execute(self) -> tuple[int, list[str]]:
        """Delete the entries, and return the freed bytes and the failures. Raises UserError if an item is in use."""
        _refuse_items_in_use(self.items)  # again, since the user may have taken long to answer
        freed_bytes = 0
        failures = []
        for path in sorted(self.entries, reverse=True):  # so a folder comes after its contents
            try:
                freed_bytes += _delete(path, self.entries[path])
            except FileNotFoundError:
                continue
            except OSError as error:
                failures.append(f"{path} was not deleted: {error.strerror or error}")
        return freed_bytes, failures


def plan(names: Sequence[str], stored: Sequence[StoredItem]) -> Removal:
    """Work out what removing these names would delete. Raises UserError unless all of them can be removed."""
    chosen_items = list(dict.fromkeys(item for name in names for item in _select(name, stored)))
    _refuse_items_in_use(chosen_items)
    return Removal(chosen_items, merge_entries(chosen_items)).without_needed(stored)


def _select(name: str, stored_items: Sequence[StoredItem]) -> list[StoredItem]:
    """Return the items of dspark that a name stands for, or raise UserError.

    A name in `dspark ls` stands for its item, which need not be a model. `model_names` resolves any other name.
    """
    removable_items = [item for item in stored_items if item.owner == DSPARK]
    items = _select_listed(name, name, removable_items) or _select_resolved(name, removable_items)
    if not items:
        if foreign_items := [item for item in stored_items if item.name == name]:  # its name may resolve to nothing
            raise _foreign_model_error(name, foreign_items[0].owner)
        hint = wrong_names.near_match(addresses.to_name(name) or name, [item.name for item in stored_items])
        raise UserError(f"dspark has stored nothing named {name!r}{hint}: give a name that `dspark ls` shows")
    path = local_paths.find(name) if items[0].repository else None
    if path is not None and (os.path.isfile(path) or os.path.isfile(path / "config.json")):
        raise UserError(
            f"{name} is also a model in this folder, so nothing was deleted: "
            "to delete the one in the cache, run the command in another folder"
        )
    return items


def _select_listed(name: str, listed_name: str, removable_items: Sequence[StoredItem]) -> list[StoredItem]:
    """Return the item that has `listed_name`, or all items of that repository. Errors quote the user's `name`."""
    if whole_repository := [item for item in removable_items if item.repository == listed_name]:
        return whole_repository
    matches = [item for item in removable_items if item.name == listed_name]
    if len(matches) > 1:
        raise _ambiguity_error(name, matches)
    return matches


def _select_resolved(name: str, removable_items: Sequence[StoredItem]) -> list[StoredItem]:
    """Return the items of the model that the other commands mean by a name. Raise UserError in any doubt."""
    if short_names.is_short(name):
        # Unlike ORG/NAME, a short name never stands for a whole repository.
        full_name = _expand_short_name(name)
        return [item for item in removable_items if item.name == full_name]
    resolved = model_names.resolve_stored(name)
    if resolved.store in (ModelStore.OLLAMA, ModelStore.LM_STUDIO):
        raise _foreign_model_error(resolved.name, resolved.store)
    if short_names.list_meanings(name):  # it is a path too
        return []
    if listed_items := _select_listed(name, resolved.name, removable_items):
        if len(listed_items) > 1 and name.casefold().endswith(":latest"):  # a tag stands for one file
            raise _ambiguity_error(name, listed_items)
        return listed_items
    repository, _, tag = resolved.name.partition(":")
    in_repository = [item for item in removable_items if item.repository == repository]
    is_address = addresses.to_name(name) is not None
    matches = [item for item in in_repository if _has_tag(item, tag, is_address=is_address)]
    if len(matches) == 1 and _holds_model(matches[0], resolved):
        return matches
    if similar_items := matches or [item for item in in_repository if gguf_names.find_by_name([item.path.name], tag)]:
        raise _ambiguity_error(name, similar_items)
    return []


def _holds_model(item: StoredItem, resolved: ResolvedName) -> bool:
    """Return whether an item has the file that a name stands for. An incomplete download has no such file."""
    file = resolved.find_path()
    return file is None or real_path(file.parent) / file.name in item.entries


def _ambiguity_error(name: str, items: Sequence[StoredItem]) -> UserError:
    item_names = " or ".join(item.name for item in items)
    return UserError(f"{name} may stand for several files, so nothing was deleted: give {item_names}")


def _foreign_model_error(name: str, owner: str) -> UserError:
    remedy = f"run `ollama rm {name}`" if owner == ModelStore.OLLAMA else f"delete it in {owner}"
    return UserError(f"{name} belongs to {owner}, whose files dspark never deletes: {remedy}")


def _expand_short_name(name: str) -> str | None:
    """Return the one downloaded model that a short name fits, or None if it fits none. Raise UserError in any doubt.

    The size is required, or `dspark rm llama` could delete a Llama when the add-on of that name is not installed. The
    model must also be the one that other commands mean by the name, which may be the catalog's.
    """
    downloaded_names = short_names.list_downloaded(name) if short_names.is_short(name) else []
    if not downloaded_names:
        return None
    is_specific = ":" in name and len(downloaded_names) == 1
    if is_specific and model_names.is_same_model(
        ResolvedName(downloaded_names[0], ModelStore.HUB), model_names.resolve(name)
    ):
        return downloaded_names[0]
    raise UserError(
        f"{name} does not clearly name one model, so nothing was deleted: give {' or '.join(downloaded_names)}"
    )


def _has_tag(item: StoredItem, tag: str, *, is_address: bool) -> bool:
    """Return whether a tag, in any case, is one of the item's. A tag from a URL must include the file's folder."""
    shown_tag = item.name.partition(":")[2]
    if is_address and "/" in shown_tag and "/" not in tag and not gguf_names.is_quantisation(tag):
        return False
    return bool(tag) and tag.lower() in {shown_tag.lower(), *item.other_tags}


def _refuse_items_in_use(items: Sequence[StoredItem]) -> None:
    for item in items:
        for folder, pattern in item.locks:
            if any(map(registry.is_file_locked, visible_files(folder, pattern))):
                raise UserError(f"another process is downloading or using {item.name}: stop it first")


def _delete(path: Path, listed_stat: os.stat_result) -> int:
    """Delete one entry, and return the bytes that this frees. Raises OSError."""
    current_stat = path.lstat()
    if not os.path.samestat(current_stat, listed_stat) or real_path(path.parent) != path.parent:
        raise OSError("it was replaced after it was listed")
    if is_folder(listed_stat):
        with suppress(OSError):  # it holds something that stays
            path.rmdir()
        return 0
    if (current_stat.st_size, current_stat.st_mtime_ns) != (listed_stat.st_size, listed_stat.st_mtime_ns):
        raise OSError("it was changed after it was listed")
    freed_bytes = size_bytes({path: listed_stat})
    path.unlink()
    return freed_bytes
