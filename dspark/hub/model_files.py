"""Gives access to a checkpoint's files, in a directory or on the Hugging Face hub, and downloads each on demand.

A worker needs only a few of the target's tensors, and so need not download all shards. A *snapshot* is one commit's
folder in the hub's cache. A model's *identity* is the digest of its weights, by which two processes check that they
have the same model. An *outline*, which `dspark outline` writes, is a stub of a model without most weights.
"""

import hashlib
import json
import logging
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dspark.hub import (
    choices,
    download,
    gguf_names,
    hub,
    hub_api,
    hub_cache,
    local_paths,
    partial_model,
    stores,
    versions,
)
from dspark.hub.partial_model import PartialModel
from dspark.models.config import ModelConfigError, read_json
from dspark.models.files import safetensors_file
from dspark.models.files.weight_digests import END_BYTES, ends_digest, file_digest
from dspark.models.files.weight_files import (
    DRAFTER_PREFIX,
    INDEX,
    SINGLE,
    is_single_in_cache,
    listed_weights,
    visible_files,
)
from dspark.models.text.tokenizer_files import COMPAT_TOKENIZER
from dspark.process.files import shared_files
from dspark.process.files.user_folders import expand_home

logger = logging.getLogger(__name__)

IDENTITY = "dspark-outline.json"
"""The file in which an outline records the identity of the full model."""
CONFIGS = ("config.json", "params.json")
VOCABULARIES = (
    "tokenizer.json",
    "tekken.json",
    COMPAT_TOKENIZER,
    "tokenizer.model*",
    "*.model",
    "*.tiktoken",
    "vocab.json",
    "vocab.txt",
)
_WEIGHT_PATTERNS = ("*.safetensors", "pytorch_model*.bin", "*.pt", "*.pth")


class OnlyGgufError(ModelConfigError):
    """A hub name without a tag refers to a repository of GGUFs, where safetensors were expected."""


@dataclass
class ModelFiles:
    """The files of one model.

    If `repository` is set, `directory` is its snapshot in the cache, and its name is the commit. If `parts` is set,
    `directory` has sparse copies of the files (see `partial_model`), and `fetch_tensors` downloads the needed tensors.
    """

    directory: Path
    repository: str | None = None
    parts: PartialModel | None = None

    def first_of(self, patterns: Sequence[str]) -> Path:
        """Return the first file that matches one of the patterns, or raise ModelConfigError."""
        matching_files = _first_matching_files(self.directory, patterns)
        if not matching_files:
            raise ModelConfigError(f"{self.directory} has none of {', '.join(patterns)}: fetch the model's file")
        return matching_files[0]

    def descriptions(self) -> list[Path]:
        """Return the files other than the weights, such as the config and the tokenizer, that are on this disk."""
        candidate_files = {self.directory / name for name in hub.METADATA_FILES}
        candidate_files |= {
            *_first_matching_files(self.directory, CONFIGS),
            *_first_matching_files(self.directory, VOCABULARIES),
        }
        return sorted(filter(Path.is_file, candidate_files))

    def weights(self) -> list[str]:
        """Return the names of the weight files, whether they are on this disk or not."""
        if (self.directory / INDEX).is_file():
            repository = self.repository
            return hub.indexed_weights(repository, self.directory) if repository else listed_weights(self.directory)
        if is_single_in_cache(self.directory):
            return [SINGLE]
        local_names = [file.name for file in _first_matching_files(self.directory, _WEIGHT_PATTERNS)]
        if self.repository is None:
            self.first_of(_WEIGHT_PATTERNS)  # raises if the directory has no weights
            return local_names
        try:
            with hub.explaining_errors(self.repository):
                listed = hub_api.listing(self.repository, self.directory.name)
            return _first_listed_files(listed, (SINGLE, *_WEIGHT_PATTERNS)) or [SINGLE]
        except ModelConfigError:  # offline: without an index, nothing says whether the snapshot lacks a file
            if local_names:
                return local_names
            raise

    def tensors(self) -> dict[str, str]:
        """Return the name of each tensor's file, by the tensor's name. Only safetensors are read."""
        files = [name for name in self.weights() if name.endswith(".safetensors")]
        if (self.directory / INDEX).is_file() and files != [SINGLE]:
            return dict(read_json(self.directory / INDEX)["weight_map"])
        return {tensor: name for name in files for tensor in safetensors_file.names(self.path(name))}

    def path(self, name: str) -> Path:
        """Return a file's path, after downloading it if necessary. Raises ModelConfigError."""
        file = self.directory / name
        if file.is_file():
            return file
        if self.repository is None:
            raise ModelConfigError(
                f"{file} is missing: fetch it, or give a worker what `dspark outline` makes of the whole model"
            )
        logger.info("downloading %s of %s", name, self.repository)
        with hub.explaining_errors(self.repository):
            return download.fetch(hub_api.listing(self.repository, self.directory.name), [name]) / name

    def fetch(self, names: Sequence[str]) -> list[Path]:
        """Return the paths of several weight files. Missing files are fetched, after their total size is logged."""
        missing_names = [name for name in names if not (self.directory / name).is_file()]
        if missing_names and self.repository is not None:
            commit = self.directory.name
            all_names = self.weights()
            with hub.explaining_errors(self.repository):
                listed = hub_api.listing(self.repository, commit)
                sizes = {file.name: file.size for file in listed.files.values()}
                missing_bytes = sum(sizes.get(name, 0) for name in missing_names)
                total_bytes = sum(sizes.get(name, 0) for name in all_names)
                unit, label = (1e9, "GB") if missing_bytes >= 1e9 else (1e6, "MB")
                size_text = f"{missing_bytes / unit:,.1f} of {total_bytes / unit:,.1f} {label}"
                message = "downloading %d of the %d weight files of %s (%s)"
                logger.info(message, len(missing_names), len(all_names), self.repository, size_text)
                download.fetch(listed, missing_names)
        return [self.path(name) for name in names]

    def fetch_tensors(self, tensors: Collection[str]) -> list[Path]:
        """Return the files that hold these tensors, after downloading at least those tensors."""
        tensor_names = frozenset(tensors)
        files = self.fetch(sorted({file for tensor, file in self.tensors().items() if tensor in tensor_names}))
        if self.parts is not None:
            self.parts.fetch(files, tensor_names.__contains__)
        return files

    def drafter_weights(self) -> list[str]:
        """Return the names of the files with a drafter's tensors, in a checkpoint that includes a drafter."""
        return sorted({file for tensor, file in self.tensors().items() if tensor.startswith(DRAFTER_PREFIX)})

    def digest(self, whole: bool, only: Sequence[str] | None = None) -> str:
        """Return the `file_digest` of the weights, or of `only` some of their files.

        With `whole`, every byte is hashed, and otherwise only each file's size, beginning and end.
        The digest of shards that are still on the hub is remembered, so the next start needs no network.
        """
        all_names = self.weights()
        names = all_names if only is None else only
        are_on_disk = all((self.directory / name).is_file() for name in names)
        if whole or are_on_disk or self.repository is None or len(all_names) == 1:
            return file_digest(self.fetch(names) if whole else [self.path(name) for name in names], whole)
        subset_suffix = "" if only is None else "-" + hashlib.sha256("/".join(only).encode()).hexdigest()[:16]
        note = hub_api.assets_folder("identities") / (self.directory.name + subset_suffix)
        if note.is_file() and (stored_digest := note.read_text("utf-8")):
            return stored_digest
        with hub.explaining_errors(self.repository):
            digest = ends_digest(self._fetch_file_ends(self.repository, name) for name in names)
        with suppress(OSError):  # a cache may be read-only
            shared_files.put_bytes(note, digest.encode())
        return digest

    def _fetch_file_ends(self, repository: str, name: str) -> tuple[int, bytes, bytes]:
        """Return the size, the beginning and the end of a file on the hub, by two range requests."""
        size, first_bytes = hub_api.fetch_range(repository, self.directory.name, name, 0, END_BYTES)
        _, last_bytes = hub_api.fetch_range(repository, self.directory.name, name, max(0, size - END_BYTES), END_BYTES)
        return size, first_bytes, last_bytes


def weights_identity(files: ModelFiles, whole: bool, *, of_drafter: bool = False) -> str:
    """Return the digest of a model's weight files, or with `of_drafter`, of the files that hold its drafter.

    `whole` hashes every byte, and not only the ends of each file. An outline has recorded these digests.
    """
    record = files.directory / IDENTITY
    if not record.is_file():
        return files.digest(whole, files.drafter_weights() if of_drafter else None)
    identity = read_json(record).get(_record_key(whole, of_drafter))
    if not isinstance(identity, str):
        raise ModelConfigError(f"{record} lacks this digest: run `dspark outline --digest-whole-files` again")
    return identity


def _record_key(whole: bool, of_drafter: bool) -> str:
    return ("drafter_" if of_drafter else "") + ("whole_files" if whole else "ends")


def identity_record(files: ModelFiles, whole: bool, *, has_drafter: bool) -> bytes:
    """Return the content of the file `IDENTITY`, for an outline that lacks some of these weight files."""
    identities = {
        _record_key(of_whole, of_drafter): weights_identity(files, of_whole, of_drafter=of_drafter)
        for of_whole in sorted({False, whole})
        for of_drafter in sorted({False, has_drafter})
    }
    return (json.dumps(identities, indent=2) + "\n").encode()


def _top_level_files(listed: hub_api.CommitListing, patterns: Sequence[str]) -> list[str]:
    names = (name for name in listed.files if "/" not in name and not name.startswith("."))
    return sorted(name for name in names if any(map(Path(name).match, patterns)))


def _first_listed_files(listed: hub_api.CommitListing, patterns: Sequence[str]) -> list[str]:
    """Return the listing's top-level files of the first pattern that matches any."""
    return next(filter(None, (_top_level_files(listed, [pattern]) for pattern in patterns)), [])


def _first_matching_files(directory: Path, patterns: Sequence[str]) -> list[Path]:
    return next(filter(None, (visible_files(directory, pattern) for pattern in patterns)), [])


def find_files(where: str, revision: str | None = None) -> ModelFiles | None:
    """Return the files of a directory or of ORG/NAME, and None for anything else, such as a GGUF.

    Raise ModelConfigError if the hub fails.
    """
    path = local_paths.find(where) or Path(where)
    repository = where if _is_untagged_hub_name(where) else None
    folder = _find_or_fetch_snapshot(repository, revision) if repository else path
    if not (folder and _first_matching_files(folder, CONFIGS)):
        return None
    return ModelFiles(folder, repository or _find_repository_of_missing_shards(folder))


def _find_repository_of_missing_shards(folder: Path) -> str | None:
    """Return the repository of a snapshot that has left some shards on the hub, or None for any other folder."""
    repository = hub_cache.repository_of(folder)
    if repository is None or not (folder / INDEX).is_file():
        return None
    return None if all((folder / name).is_file() for name in listed_weights(folder)) else repository


def _is_untagged_hub_name(where: str) -> bool:
    return bool(hub.NAME.fullmatch(where)) and ":" not in where and not hub.on_disk(where)


def read_model_config(where: str, revision: str | None = None) -> dict[str, Any]:
    """Return the config.json of a directory or of ORG/NAME, from the cache if possible. Raises ModelConfigError."""
    folder = expand_home(where)
    cached = None if stores.names_path(where) else versions.find_checkpoint(where, revision)
    if cached is not None and (cached / "config.json").is_file():
        folder = cached
    # If the folder `run` exists, `run/checkpoint` is the future output of a training, and not a hub name.
    elif not folder.parent.is_dir() and _is_untagged_hub_name(where):
        if (snapshot := _find_or_fetch_snapshot(where, revision)) is None:
            raise OnlyGgufError(f"{where} has GGUF files only")
        folder = snapshot if _first_matching_files(snapshot, CONFIGS) else folder
    return read_json(folder / "config.json")


def _find_or_fetch_snapshot(repository: str, revision: str | None) -> Path | None:
    """Return the snapshot with all files but the weights, or None for a GGUF. Ask the hub only if files are missing."""
    folder = versions.find_checkpoint(repository, revision)
    gguf = choices.find_gguf(repository, "")
    if gguf and not revision:
        return None
    has_gguf = gguf or partial_model.gguf_note(repository, "").is_file()
    if has_gguf and not (folder and _first_matching_files(folder, _WEIGHT_PATTERNS)):
        return None
    if folder and all(
        _first_matching_files(folder, patterns) for patterns in (CONFIGS, VOCABULARIES, (INDEX, *_WEIGHT_PATTERNS))
    ):
        return folder
    if folder and partial_model.checkpoint_folder(repository, folder).is_dir():
        return folder
    if folder and versions.is_whole(folder, versions.CHECKPOINT):
        revision = folder.name  # a drafter has no vocabulary, and the search for one must not change its commit
    return _fetch_descriptions(repository, revision, folder)


def _fetch_descriptions(repository: str, revision: str | None, folder: Path | None) -> Path | None:
    """Download all files but the weights, and return their snapshot, or None for a GGUF.

    `folder` is the snapshot that the cache already has, if any.
    """
    with hub.explaining_errors(repository):
        try:
            listed = hub_api.listing(repository, revision)
        except Exception:  # offline: use what the cache has
            if choices.guess_gguf(repository, "") and not (folder and _first_matching_files(folder, _WEIGHT_PATTERNS)):
                return None
            if folder and _first_matching_files(folder, CONFIGS):
                return folder
            raise
        has_checkpoint = choices.has_safetensors(listed.files) or _top_level_files(listed, _WEIGHT_PATTERNS)
        if gguf_names.list_models(list(listed.files)) and not has_checkpoint:
            return None
        vocabulary = _first_listed_files(listed, VOCABULARIES)
        # All of `METADATA_FILES` are fetched, since `hub.locate` treats a snapshot as complete once it has its weights.
        description_names = {*hub.METADATA_FILES, *_top_level_files(listed, CONFIGS), *vocabulary} & listed.files.keys()
        if download.fetch(listed, sorted(description_names)).is_dir():
            if revision in (None, "main"):
                versions.move_main(listed, may_hide_files=True)
            else:
                hub_cache.write_ref(listed, revision)
        return listed.snapshot
