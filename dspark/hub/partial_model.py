"""Downloads only some tensors of a Hugging Face model, since a drafter's process needs little of the served model.

A *partial model* is a `header_only_model` that is kept beside the hub's cache: sparse files with holes for the weights.
A tensor is filled in when it is first read. The beginning and end of each file are there, so the digest by which server
and drafter compare their models is the same as for the full files. The hub has no digests of byte ranges, but a damaged
tensor can only lower the acceptance rate.
"""

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from dspark.hub import choices, gguf_names, hub, hub_api, hub_cache, versions
from dspark.hub.header_only_model import header_only_model
from dspark.hub.hub_api import CommitListing
from dspark.models.files import safetensors_file
from dspark.models.files.gguf_container import places_in_header
from dspark.models.files.weight_files import gguf_files, is_gguf
from dspark.process.files import shared_files

logger = logging.getLogger(__name__)

PIECE_BYTES = 1 << 26
"""The maximum size of one request. An interrupted download resumes after the last whole piece."""
GAP_BYTES = 1 << 16
"""The largest gap between two tensors that are fetched in one request."""


class PartialModel(Struct, frozen=True):
    """A sparse copy of a model in `folder`, which is named after the commit, as in the hub's cache."""

    repository: str
    folder: Path

    def fetch(self, files: Sequence[Path], is_wanted: Callable[[str], bool]) -> None:
        """Fill in the tensors of these files whose names are wanted. Raises ModelConfigError."""
        pieces = [(file, start, count) for file in files for start, count in _ranges_to_fetch(file, is_wanted)]
        missing_pieces = [piece for piece in pieces if not _done_marker(*piece).exists()]
        missing_mb = sum(count for _, _, count in missing_pieces) / 1e6
        if missing_mb >= 1:
            logger.info("downloading %s MB of %s, which drafting needs", f"{missing_mb:,.0f}", self.repository)
        with hub.explaining_errors(self.repository):
            for file, start, count in missing_pieces:
                name = file.relative_to(self.folder).as_posix()
                _, content = hub_api.fetch_range(self.repository, self.folder.name, name, start, count)
                with file.open("r+b") as out:
                    out.seek(start)
                    out.write(content)
                    out.flush()
                    os.fsync(out.fileno())
                _done_marker(file, start, count).touch()


def checkpoint_folder(repository: str, snapshot: Path) -> Path:
    """Return the folder for the partial model of a snapshot in safetensors. It may not exist."""
    return _partial_model_folder(repository, snapshot.name, "checkpoint")


def of_checkpoint(
    repository: str, snapshot: Path, described: Sequence[Path], weights: Callable[[], list[str]]
) -> PartialModel | None:
    """Return a partial model of a checkpoint, or None if the cache has its weights or the hub serves no byte ranges.

    `described` lists the snapshot's files other than the weights. `weights` returns the names of the weight files.
    """
    model = PartialModel(repository, checkpoint_folder(repository, snapshot))
    with suppress(Exception):  # the caller then downloads whole files, which reports the error
        if hub.is_cached(repository) and versions.find_checkpoint(repository) == snapshot:
            return None
        names = [] if model.folder.is_dir() else weights()
        if all(name.endswith(".safetensors") for name in names) and not all((snapshot / n).is_file() for n in names):
            _create_partial_model(model.folder, hub_api.listing(repository, snapshot.name), names, described)
    return model if model.folder.is_dir() else None


def gguf_note(repository: str, tag: str) -> Path:
    """Return the path of the note that records the commit and the file that a tag stands for."""
    return _partial_model_folder(repository, "", f"tag-{tag.lower().replace('/', '+')}").with_name("chosen")


def of_gguf(where: str) -> tuple[PartialModel, Path] | None:
    """Return a GGUF's partial model and first file, or None if it is cached whole or the hub serves no byte ranges."""
    repository, _, tag = where.partition(":")
    if hub.on_disk(where) or not hub.NAME.fullmatch(where):
        return None
    if choices.find_gguf(repository, tag) or (tag and choices.guess_gguf(repository, tag)):
        return None
    note = gguf_note(repository, tag)
    variant_folder = note.parent.name
    with suppress(Exception):  # the caller then downloads the whole file, which reports the error
        if not note.is_file():
            listed = hub_api.listing(repository, patient=False)
            if (name := gguf_names.pick(list(listed.files), tag)) is None:
                return None
            if versions.find(repository, name) or hub_cache.is_whole(listed.snapshot, name):
                return None
            if not _create_partial_model(
                _partial_model_folder(repository, listed.commit, variant_folder), listed, gguf_files(name)
            ):
                return None
            shared_files.put_bytes(note, f"{listed.commit}/{name}".encode())
        commit, _, name = note.read_text("utf-8").partition("/")
        model = PartialModel(repository, _partial_model_folder(repository, commit, variant_folder))
        return (model, model.folder / name) if (model.folder / name).is_file() else None
    return None


def _partial_model_folder(repository: str, commit: str, variant_folder: str) -> Path:
    return hub_api.assets_folder("parts") / hub_api.folder_of(repository).name / variant_folder / "snapshots" / commit


def _create_partial_model(
    folder: Path, listed: CommitListing, weights: Sequence[str], copied_files: Sequence[Path] = ()
) -> bool:
    """Create a partial model in `folder`, and return whether it exists now.

    It is built in a temporary folder and then renamed, because several workers may create it at the same time.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    with header_only_model(listed, weights, copied_files, kept_in=folder.parent) as header_only:
        if header_only is None:
            return False
        header_only.chmod(folder.parent.stat().st_mode)
        with suppress(OSError):
            header_only.rename(folder)
    return folder.is_dir()


def _done_marker(file: Path, start: int, count: int) -> Path:
    """Return the path of the empty file which records that this byte range has been filled in."""
    return file.with_name(f".{file.name}.{start}+{count}")


def tensor_byte_ranges(file: Path) -> dict[str, tuple[int, int]]:
    """Return the offset and length of each tensor. Raises ModelConfigError."""
    return (places_in_header(file, file.stat().st_size) or {}) if is_gguf(file) else safetensors_file.places(file)


def _ranges_to_fetch(file: Path, is_wanted: Callable[[str], bool]) -> Iterator[tuple[int, int]]:
    """Yield the start and length of each byte range that must be requested for the wanted tensors."""
    spans: list[list[int]] = []  # [start, end] of each run of nearby tensors
    for start, count in sorted(byte_range for name, byte_range in tensor_byte_ranges(file).items() if is_wanted(name)):
        if spans and start - spans[-1][1] <= GAP_BYTES:
            spans[-1][1] = start + count
        else:
            spans.append([start, start + count])
    for span_start, end in spans:
        yield from ((start, min(PIECE_BYTES, end - start)) for start in range(span_start, end, PIECE_BYTES))
