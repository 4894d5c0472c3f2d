"""A model's files, in a directory or on the hub. Of the hub's, only those are downloaded that somebody reads."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dspark.models.config import ModelConfigError, read_json
from dspark.models.files import download, hub, safetensors_file, shared_files
from dspark.models.files.source import END_BYTES, ends_digest, file_digest
from dspark.models.files.weight_files import DRAFTER_PREFIX, INDEX, SINGLE, is_single_in_cache, listed_weights

logger = logging.getLogger(__name__)

CONFIGS = ("config.json", "params.json")
VOCABULARIES = ("tokenizer.json", "tekken.json", "tokenizer.model*", "*.model", "*.tiktoken", "vocab.json", "vocab.txt")
_WEIGHTS = ("*.safetensors", "pytorch_model*.bin", "*.pt", "*.pth")


@dataclass
class ModelFiles:
    """With a `repository`, `directory` is its snapshot in the cache, which is named after the commit."""

    directory: Path
    repository: str | None = None

    def first_of(self, patterns: Sequence[str]) -> Path:
        """Raises ModelConfigError."""
        found = _matching(self.directory, patterns)
        if not found:
            raise ModelConfigError(f"{self.directory} has none of {', '.join(patterns)}: fetch the model's file")
        return found[0]

    def weights(self) -> list[str]:
        """Names of the weight files, whether they are on this disk or not."""
        if (self.directory / INDEX).is_file():
            repository = self.repository
            return hub.indexed_weights(repository, self.directory) if repository else listed_weights(self.directory)
        if is_single_in_cache(self.directory):
            return [SINGLE]
        if self.repository is None:
            self.first_of(_WEIGHTS)
        here = [file.name for file in _matching(self.directory, _WEIGHTS)]
        try:
            return here if self.repository is None else self._weights_on_hub(self.repository)
        except ModelConfigError:  # offline: without an index, nothing says whether the snapshot lacks a file
            if here:
                return here
            raise

    def _weights_on_hub(self, repository: str) -> list[str]:
        import huggingface_hub

        with hub.explained(repository):
            names = sorted(huggingface_hub.list_repo_files(repository, revision=self.directory.name))
        kinds = ([name for name in names if "/" not in name and Path(name).match(kind)] for kind in (SINGLE, *_WEIGHTS))
        return next(filter(None, kinds), [SINGLE])

    def tensors(self) -> dict[str, str]:
        """The file of each tensor. Only safetensors are read."""
        files = [name for name in self.weights() if name.endswith(".safetensors")]
        if (self.directory / INDEX).is_file() and files != [SINGLE]:
            return dict(read_json(self.directory / INDEX)["weight_map"])
        return {tensor: name for name in files for tensor in safetensors_file.names(self.path(name))}

    def path(self, name: str) -> Path:
        """The file, downloaded if need be. Raises ModelConfigError."""
        file = self.directory / name
        if self.repository is not None:
            hub.mend(self.repository, self.directory, [name])
        if file.is_file():
            return file
        if self.repository is None:
            raise ModelConfigError(
                f"{file} is missing: fetch it, or give a worker what `dspark outline` makes of the whole model"
            )
        logger.info("downloading %s of %s", name, self.repository)
        with hub.explained(self.repository):
            return download.fetch(download.listing(self.repository, self.directory.name), [name]) / name

    def fetch(self, names: Sequence[str]) -> list[Path]:
        """`path` of several weight files. What they weigh is said before the first is downloaded."""
        missing = [name for name in names if not (self.directory / name).is_file()]
        if missing and self.repository is not None:
            commit, everything = self.directory.name, self.weights()
            with hub.explained(self.repository):
                listed = download.listing(self.repository, commit)
                sizes = {file.name: file.size for file in listed.files.values()}
                wanted, total = (sum(sizes.get(name, 0) for name in part) for part in (missing, everything))
                unit, label = (1e9, "GB") if wanted >= 1e9 else (1e6, "MB")
                share = f"{wanted / unit:,.1f} of {total / unit:,.1f} {label}"
                logger.info(
                    "downloading %d of the %d weight files of %s (%s)",
                    len(missing),
                    len(everything),
                    self.repository,
                    share,
                )
                download.fetch(listed, missing)
        return [self.path(name) for name in names]

    def drafter_weights(self) -> list[str]:
        """Names of the files with the tensors of a drafter, in a model that brings one."""
        return sorted({file for tensor, file in self.tensors().items() if tensor.startswith(DRAFTER_PREFIX)})

    def digest(self, whole: bool, only: Sequence[str] | None = None) -> str:
        """`file_digest` of the weights, or of some of their files.

        That of shards on the hub is remembered, so the next start needs no network.
        """
        everything = self.weights()
        names = everything if only is None else only
        here = all((self.directory / name).is_file() for name in names)
        if whole or here or self.repository is None or len(everything) == 1:
            return file_digest(self.fetch(names) if whole else [self.path(name) for name in names], whole)
        from huggingface_hub import constants

        part = "" if only is None else "-" + hashlib.sha256("/".join(only).encode()).hexdigest()[:16]
        note = Path(constants.HF_ASSETS_CACHE, "dspark", "identities", self.directory.name + part)
        if note.is_file() and (known := note.read_text()):
            return known
        with hub.explained(self.repository):
            digest = ends_digest(self._ends(self.repository, name) for name in names)
        with suppress(OSError):  # a cache may be read-only
            shared_files.put_bytes(note, digest.encode())
        return digest

    def _ends(self, repository: str, name: str) -> tuple[int, bytes, bytes]:
        """Size, beginning and end of a file on the hub, by two range requests."""
        from huggingface_hub import get_session, hf_hub_url
        from huggingface_hub.utils import build_hf_headers, hf_raise_for_status  # type: ignore[attr-defined]

        url = hf_hub_url(repository, name, revision=self.directory.name)

        def read(start: int) -> tuple[int, bytes]:
            headers = {**build_hf_headers(), "Range": f"bytes={start}-{start + END_BYTES - 1}"}
            with get_session().stream("GET", url, headers=headers, follow_redirects=True, timeout=30) as reply:
                hf_raise_for_status(reply)
                if "Content-Range" not in reply.headers:
                    raise OSError("the server does not send parts of files")
                return int(reply.headers["Content-Range"].rpartition("/")[2]), reply.read()

        size, first = read(0)
        return size, first, read(max(0, size - END_BYTES))[1]


def _matching(directory: Path, patterns: Sequence[str]) -> list[Path]:
    """The files of the first pattern that has any."""
    return next(filter(None, (sorted(directory.glob(pattern)) for pattern in patterns)), [])


def find_files(where: str, revision: str | None = None) -> ModelFiles | None:
    """Of a directory or of ORG/NAME; None for anything else, such as a GGUF. Raises ModelConfigError."""
    path = Path(where).expanduser()
    is_name = not path.exists() and hub.NAME.fullmatch(where) and ":" not in where
    files = ModelFiles(_snapshot(where, revision), where) if is_name else ModelFiles(path)
    return files if _matching(files.directory, CONFIGS) else None


def described(where: str, revision: str | None = None) -> dict[str, Any]:
    """The config.json of a directory or of ORG/NAME, without a request if the cache has it. Raises ModelConfigError."""
    folder = Path(where).expanduser()
    cached = None if folder.exists() else hub.cached_snapshot(where, revision)
    if cached is not None and (cached / "config.json").is_file():
        folder = cached
    # `run/checkpoint` of a training that has not ended is no name on the hub.
    elif not folder.parent.is_dir() and (files := find_files(where, revision)):
        folder = files.directory
    return read_json(folder / "config.json")


def _snapshot(repository: str, revision: str | None) -> Path:
    """The cached snapshot with all files but the weights. No request is made if they are there."""
    folder = hub.cached_snapshot(repository, revision)
    if folder:
        hub.mend(repository, folder, hub.DESCRIPTIONS)
    if folder and all(_matching(folder, kind) for kind in (CONFIGS, VOCABULARIES, (INDEX, *_WEIGHTS))):
        return folder
    from huggingface_hub import snapshot_download

    with hub.explained(repository):
        # With the chat template too: `hub.locate` takes a snapshot for complete once its weights are there.
        wanted = [*hub.DESCRIPTIONS, *CONFIGS, *VOCABULARIES]
        return Path(snapshot_download(repository, revision=revision, allow_patterns=wanted))
