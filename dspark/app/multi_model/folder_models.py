"""Finds the models in --models-dir, at any depth, and gives them the names by which clients request them.

A GGUF at the top is named after its file, and a subfolder with one model after its path, as in llama-server.
A *checkpoint* is a folder of safetensors. A *refused* model is listed with the reason why it cannot be served.

Invariants:

- A model keeps its name when another model in its folder is deleted, and does not inherit that model's name.
- A broken symlink, or a checkpoint without weights, is a refused model. So its name never passes to another model.
"""

import os
import re
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dspark.app.multi_model.offered_model import OfferedModel
from dspark.app.multi_model.scan_cache import ScanCache
from dspark.hub import gguf_names
from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.weight_files import NO_SAFETENSORS, gguf_files, visible_files
from dspark.startup.model_summary import ModelSummary, summarize

MAX_NESTED_FOLDERS = 5000
"""The most folders below the first level that a listing opens. --models-dir may be a whole home folder."""
_CHECKPOINT_FILE = re.compile(r"config\.json|.*\.safetensors|pytorch_model.*\.bin")
_FILE_NAME = re.compile(r".*\.(gguf|safetensors|bin|json|jinja|model|txt|md)")
"""Matches a broken link that led to a file and not to a folder. A dot is not enough: `qwen3.5` may be a folder."""
_MODULE_FOLDER = re.compile(r"\d_[A-Z][A-Za-z]+")
"""The folders in which sentence-transformers saves parts of a checkpoint, such as `1_Pooling`."""
_BROKEN_LINK = "it is a symbolic link to nothing: mount its disk, or delete the link"


class _FolderContents(NamedTuple):
    ggufs: list[tuple[str, Path]]
    """The complete GGUFs that are models, each with its name."""
    incomplete_ggufs: list[tuple[str, Path]]
    """The GGUFs that are broken links, and the split GGUFs that lack a part, each with its name."""
    has_checkpoint: bool
    subfolders: dict[str, str]
    """The real path of each subfolder, by its name."""
    broken_folder_links: list[str]
    """The names of the other broken links, which may lead to folders on a disk that is not mounted."""


class _WalkedFolder(NamedTuple):
    """A folder on a walk down from the root."""

    parts: tuple[str, ...]  # its path below the root
    real_ancestors: tuple[str, ...]
    """The real paths of the folders on the way, including this one."""

    def list_subfolders(self, contents: _FolderContents) -> list[_WalkedFolder]:
        """Return the subfolders, except for symlinks to an ancestor, and for a checkpoint's module folders."""
        return [
            _WalkedFolder((*self.parts, name), (*self.real_ancestors, real_path))
            for name, real_path in contents.subfolders.items()
            if real_path not in self.real_ancestors and not (contents.has_checkpoint and _MODULE_FOLDER.fullmatch(name))
        ]


class FolderModels:
    """The models below one folder. Only what has changed since the last call is read again."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._contents: ScanCache[_FolderContents] = ScanCache()
        self._models: ScanCache[OfferedModel] = ScanCache()
        self._past_spellings: dict[str, set[str]] = {}
        """The names that models have had since the start, by their case-folded form."""
        self._checkpoint_folders: set[Path] = set()
        """The folders whose name has stood for a checkpoint that could be served."""
        self._single_gguf_folders: set[Path] = set()
        """The folders whose name has stood for their only GGUF."""
        self._ggufs_named_by_file: set[Path] = set()
        self.skipped_folder: Path | None = None
        """The first folder that the latest listing has left out because of `MAX_NESTED_FOLDERS`."""

    def list_all(self) -> Iterator[OfferedModel]:
        """Yield all models, the shallowest first."""
        self.skipped_folder = None
        pending = deque([_WalkedFolder((), (os.path.realpath(self.root),))])
        nested_count = 0
        while pending:
            walked_folder = pending.popleft()
            parts = walked_folder.parts
            if len(parts) > 1:
                nested_count += 1
            if nested_count > MAX_NESTED_FOLDERS:
                self.skipped_folder = self.root.joinpath(*parts)
                return
            contents = self._read(parts)
            yield from (self._describe(name, path) for name, path in self._name_models(parts, contents))
            pending += walked_folder.list_subfolders(contents)

    def find(self, name: str) -> list[OfferedModel]:
        """Return the models that have this name in any letter case. Only the folders on the way are opened."""
        folded_name = name.casefold()
        name_parts = folded_name.split("/")
        matches = []
        pending = [_WalkedFolder((), (os.path.realpath(self.root),))]
        while pending:
            walked_folder = pending.pop()
            parts = walked_folder.parts
            contents = self._read(parts)
            named_paths = self._name_models(parts, contents)
            for model_name, path in named_paths:
                if model_name.casefold() == folded_name:
                    matches.append(self._describe(model_name, path))
            if len(parts) < len(name_parts):
                next_part = name_parts[len(parts)]
                subfolders = walked_folder.list_subfolders(contents)
                pending += [
                    subfolder for subfolder in subfolders if _as_text(subfolder.parts[-1]).casefold() == next_part
                ]
        return matches

    def list_past_spellings(self, name: str) -> list[str]:
        """Return the names, equal to this one but for letter case, under which a model has been listed or found."""
        return sorted(self._past_spellings.get(name.casefold(), ()))

    def is_nested(self, model: OfferedModel) -> bool:
        """Return whether a model is below the first level of subfolders."""
        folder = model.path.parent if model.path.suffix == ".gguf" else model.path
        return self.root not in (folder, folder.parent)

    def forget(self) -> None:
        """Clear the cache, so that each model is inspected again."""
        self._models.clear()

    def _name_models(self, parts: tuple[str, ...], contents: _FolderContents) -> list[tuple[str, Path]]:
        """Return the name and the path of each model directly in a folder."""
        ggufs = [*contents.ggufs, *contents.incomplete_ggufs]
        folder = self.root.joinpath(*parts)
        broken_models = [(_as_text("/".join((*parts, name))), folder / name) for name in contents.broken_folder_links]
        if not parts:
            return [*ggufs, *broken_models]
        folder_name = _as_text("/".join(parts))
        owner = self._choose_owner_of_name(folder, folder_name, contents)
        named_by_file = [
            (f"{folder_name}/{name}", file)
            for name, file in ggufs
            if file != owner or file in self._ggufs_named_by_file
        ]
        self._ggufs_named_by_file.update(file for _, file in contents.ggufs if file != owner)
        return [*([(folder_name, owner)] if owner else []), *named_by_file, *broken_models]

    def _choose_owner_of_name(self, folder: Path, folder_name: str, contents: _FolderContents) -> Path | None:
        """Return the checkpoint or the GGUF that a subfolder's name stands for, or None."""
        is_taken_by_gguf = folder in self._single_gguf_folders and bool(contents.ggufs)
        if contents.has_checkpoint and not is_taken_by_gguf and not self._inspect(folder_name, folder).is_refused:
            self._checkpoint_folders.add(folder)
        ggufs = contents.ggufs or contents.incomplete_ggufs
        # GGUFs come before a checkpoint that is refused, since the user has converted it for that reason.
        if folder in self._checkpoint_folders or not ggufs:
            return folder if contents.has_checkpoint else None
        if len(ggufs) > 1:
            return None
        _, file = ggufs[0]
        # To update a folder's only GGUF, the user may copy the new file before deleting the old file.
        if file in self._ggufs_named_by_file and folder not in self._single_gguf_folders:
            return None
        self._single_gguf_folders.add(folder)
        return file

    def _describe(self, name: str, path: Path) -> OfferedModel:
        """Return a model, and remember that it has had this name."""
        self._past_spellings.setdefault(name.casefold(), set()).add(name)
        return self._inspect(name, path)

    def _inspect(self, name: str, path: Path) -> OfferedModel:
        def read() -> tuple[OfferedModel, list[Path]]:
            files = [path.with_name(part) for part in gguf_files(path.name)]
            return OfferedModel(name, str(path), path, summary=_summarize(path)), [*files, path / "config.json"]

        return self._models.get((name, path), read)

    def _read(self, parts: tuple[str, ...]) -> _FolderContents:
        folder = self.root.joinpath(*parts)
        holds_heads = len(parts) > 1 and gguf_names.in_head_folder(f"{parts[-1]}/head.gguf")  # MTP heads
        return self._contents.get(parts, lambda: _read_folder(folder, holds_heads=holds_heads))


def _summarize(path: Path) -> ModelSummary:
    """Describe a model. A model that lacks weights is refused in the words of `dspark serve`."""
    if _is_broken_link(path):
        return ModelSummary(refusal=_BROKEN_LINK)
    if os.path.isdir(path):
        summary = summarize(path)
        has_weights = bool(visible_files(path, "*.safetensors"))
        return summary if has_weights or summary.refusal else ModelSummary(refusal=f"it has {NO_SAFETENSORS}")
    try:
        gguf_paths(path)
    except ModelConfigError as error:
        return ModelSummary(refusal=_as_text(str(error).removeprefix(f"{path.parent}{os.sep}")))
    return summarize(path)


def _is_broken_link(path: Path | os.DirEntry[str]) -> bool:
    return path.is_symlink() and not os.path.exists(path)


def _read_folder(folder: Path, *, holds_heads: bool) -> tuple[_FolderContents, list[Path]]:
    """Return a folder's contents, and the paths that they depend on. A link's target can appear by itself."""
    try:
        with os.scandir(folder) as scanned:
            entries = [entry for entry in scanned if not entry.name.startswith(".")]
        entries.sort(key=lambda entry: entry.name)
    except OSError:  # it has just been deleted, or this user may not read it
        entries = []
    file_names = {entry.name for entry in entries if os.path.isfile(entry)}
    broken_links = [entry.name for entry in entries if _is_broken_link(entry)]
    all_names = {*file_names, *broken_links}
    first_parts = [] if holds_heads else gguf_names.list_models(sorted({gguf_files(name)[0] for name in all_names}))
    name_and_path = {name: (_as_text(gguf_names.short_name(name)), folder / name) for name in first_parts}
    complete_names = {name for name in first_parts if file_names.issuperset(gguf_files(name))}
    contents = _FolderContents(
        ggufs=[name_and_path[name] for name in first_parts if name in complete_names],
        incomplete_ggufs=[name_and_path[name] for name in first_parts if name not in complete_names],
        has_checkpoint=any(map(_CHECKPOINT_FILE.fullmatch, all_names)),
        subfolders={entry.name: os.path.realpath(entry) for entry in entries if os.path.isdir(entry)},
        broken_folder_links=[name for name in broken_links if not _FILE_NAME.fullmatch(name)],
    )
    return contents, [folder, *(Path(entry) for entry in entries if entry.is_symlink())]


def _as_text(file_name: str) -> str:
    """Return a file's name in a form that JSON can hold, even if it is not UTF-8."""
    return file_name if file_name.isascii() else os.fsencode(file_name).decode(errors="replace")
