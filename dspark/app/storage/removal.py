"""Implements `dspark rm`.

Invariants:

- A name is only compared with the names of the listed items. No path is ever built from it.
- Only listed entries are deleted, one by one, and only if they are unchanged since they were listed. A folder goes
  only when it is empty, and a symbolic link is never followed.
- An entry stays if an item that is not being removed needs it.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dspark import system
from dspark.app.instances import registry
from dspark.app.storage.items import DSPARK, Entries, Item, format_size, is_folder, merge_entries, real_path, size_bytes
from dspark.errors import UserError
from dspark.hub import addresses, gguf_names, wrong_names
from dspark.models.files.weight_files import visible_files
from dspark.reports import tables


@dataclass(frozen=True, slots=True)
class Removal:
    """The items that the user has named, and those of their entries that nothing else needs."""

    items: Sequence[Item]
    entries: Entries

    def describe(self) -> str:
        rows = [[item.name, format_size(size_bytes(item.entries)), item.path] for item in self.items]
        lines = [tables.as_columns(rows, str.ljust)]
        if any(item.repository for item in self.items):
            lines.append("Other programs that use the Hugging Face cache lose these models too.")
        for item in self.items:
            if os.path.islink(item.path) and real_path(item.path) not in item.entries:
                lines.append(f"{item.name} is a link to {real_path(item.path)}, which stays.")
        repositories = {item.repository for item in self.items}
        for server in registry.running():
            if server.record.target.partition(":")[0] in repositories:
                lines.append(f"warning: a server is running {server.describe()}")
        return "\n".join(lines)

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


def plan(names: Sequence[str], stored: Sequence[Item]) -> Removal:
    """Work out what removing these names would delete. Raises UserError unless all of them can be removed."""
    chosen = list(dict.fromkeys(item for name in names for item in _select(name, stored)))
    entries = merge_entries(chosen)
    for other in stored:
        if other in chosen:
            continue
        for path in other.entries.keys() & entries.keys():
            if other.owner != DSPARK:
                raise UserError(f"{other.owner}'s {other.name} uses {path}: remove it in {other.owner} first")
            del entries[path]
    _refuse_items_in_use(chosen)
    return Removal(chosen, entries)


def _select(name: str, stored: Sequence[Item]) -> list[Item]:
    """Return the items of dspark that a name stands for, or raise UserError."""
    foreign = [item for item in stored if item.owner != DSPARK and item.name in (name, f"{name}:latest")]
    wanted = name if foreign else addresses.to_name(name) or name
    removable = [item for item in stored if item.owner == DSPARK]
    if matches := [item for item in removable if _has_name(item, wanted)]:
        return matches
    if foreign:
        owner = foreign[0].owner
        remedy = f"run `ollama rm {name}`" if owner == "Ollama" else f"delete it in {owner}"
        raise UserError(f"{name} belongs to {owner}, whose files dspark never deletes: {remedy}")
    hint = wrong_names.near_match(wanted, [item.name for item in stored])
    raise UserError(f"dspark has stored nothing named {name!r}{hint}: give a name that `dspark ls` shows")


def _has_name(item: Item, name: str) -> bool:
    """Return whether `name` is the item's or its repository's. A tag may be in any case, or be the file's name."""
    repository, _, tag = name.partition(":")
    if not tag or repository != item.repository:
        return name in (item.name, item.repository)
    tags = [item.name.partition(":")[2], gguf_names.short_name(item.path.name), item.path.name]
    return tag.lower() in map(str.lower, tags)


def _refuse_items_in_use(items: Sequence[Item]) -> None:
    for item in items:
        for folder, pattern in item.locks:
            if any(map(_is_locked, visible_files(folder, pattern))):
                raise UserError(f"another process is downloading or using {item.name}: stop it first")


def _is_locked(path: Path) -> bool:
    with suppress(OSError), path.open("r+b") as file:
        return not system.try_lock(file.fileno())
    return False


def _delete(path: Path, listed: os.stat_result) -> int:
    """Delete one entry, and return the bytes that this frees. Raises OSError."""
    current = path.lstat()
    if not os.path.samestat(current, listed) or real_path(path.parent) != path.parent:
        raise OSError("it was replaced after it was listed")
    if is_folder(listed):
        with suppress(OSError):  # it holds something that stays
            path.rmdir()
        return 0
    if (current.st_size, current.st_mtime_ns) != (listed.st_size, listed.st_mtime_ns):
        raise OSError("it was changed after it was listed")
    freed_bytes = size_bytes({path: listed})
    path.unlink()
    return freed_bytes
