"""Finds the mmproj file, which holds the image encoder of a GGUF, on disk or in the model's hub repository.

Another model's encoder with the same embedding size would load and give nonsense. So in a folder with several models, a
file must show by its name or its metadata that it belongs to the target. A file named after another model is never
used.

A *snapshot* is one commit's folder in the Hugging Face cache, and a *listing* (`listed`) is the hub's list of its
files.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from msgspec import Struct

from dspark.hub import choices, gguf_names, hub, hub_api, hub_cache, ollama
from dspark.hub.hub_api import CommitListing
from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.weight_files import visible_files
from dspark.process.files.user_folders import expand_home
from dspark.targets.source import GgufSource, LocatedTarget

_MMPROJ_WORD = "mmproj"
_PREFERRED_TYPES = ("q8_0", "f16", "bf16", "f32")
"""The number formats of an mmproj, from the smallest that loses little to the largest."""
_ANONYMOUS_NAMES = ("", "model")
"""The simplified names of files that name no model, such as `mmproj-F16.gguf` and `mmproj-model-f16.gguf`."""
_VARIANT_SUFFIX = re.compile(r"(?i)(^|[-._])((UD|i1|imat|imatrix|MTP)[-._])*(P?[IT]?Q\d|B?FP?(16|32)|[A-Z]{2}FP4).*")
"""The end of a file's name, from its quantisation on, by which the files of one model differ."""


class Mmproj(Struct, frozen=True):
    """An mmproj file. With `listed`, it is still on the hub, and `path` is where `download` will put it."""

    path: Path
    size_bytes: int
    listed: CommitListing | None = None

    def download(self) -> None:
        """Download the file if it is missing. Raises ModelConfigError."""
        if self.listed is not None:
            repository = self.listed.repository
            name = self.path.relative_to(self.listed.snapshot).as_posix()
            with hub.explaining_errors(repository, self.path.stem):
                hub.fetch_weights(self.listed, f"the image encoder {name} of {repository}", [name])


def open_named(path: Path) -> Mmproj:
    """Return the file that the user has named. Raises ModelConfigError unless it holds an image encoder."""
    path = expand_home(path)
    if not path.is_file():
        raise ModelConfigError(f"--mmproj {path}: there is no such file: name the GGUF of the model's image encoder")
    if not _has_vision_tower(GgufContainer(path)):
        raise ModelConfigError(f"--mmproj {path}: it holds no image encoder: name the model's mmproj file")
    return Mmproj(path, path.stat().st_size)


def find(target: LocatedTarget) -> Mmproj | None:
    """Return the mmproj of a target that is a GGUF, or None. This makes no request to the hub."""
    source = target.source
    assert isinstance(source, GgufSource)
    path = target.files.path
    if find_snapshot(path):
        return find_in_repository(target.files)
    projector = ollama.find_projector(target.name, path)
    return _first_usable([projector] if projector else _find_beside_model(path, source.file.container))


def find_for_path(model: Path) -> Mmproj | None:
    """Return the downloaded mmproj that `find` gives a GGUF which is not Ollama's, or None."""
    if find_snapshot(model):
        return find_in_repository(hub.LocatedModel(model))
    try:
        return _first_usable(_find_beside_model(model, GgufContainer(model)))
    except ModelConfigError:  # the model's loader explains its damage
        return None


def list_nearby(model: Path) -> list[Path]:
    """Return the files among which a GGUF's mmproj is chosen. This opens none of them."""
    files = (file for folder in list_searched_folders(model) for file in visible_files(folder, "*.gguf"))
    return [file for file in files if _is_mmproj_name(file.name)]


def list_searched_folders(model: Path) -> list[Path]:
    """Return the folders that may hold a GGUF's mmproj, the nearest first."""
    if snapshot := find_snapshot(model):
        return [folder for folder in model.parents if folder.is_relative_to(snapshot)]
    # A split GGUF is often in a folder that is named only after its quantisation.
    is_in_subfolder = not _name_without_quantisation(f"{model.parent.name}.gguf")
    return [model.parent, model.parent.parent] if is_in_subfolder else [model.parent]


def find_in_repository(model: hub.LocatedModel) -> Mmproj | None:
    """Return the mmproj of a GGUF of the hub: from the cache, or else from the listing that `model` still has."""
    snapshot = find_snapshot(model.path)
    if snapshot is None:
        return None
    repository = hub_cache.repository_of(snapshot)
    assert repository is not None
    # The published names are needed too, since the cache may have an encoder without the model that it belongs to.
    published_names = model.listed.files if model.listed else choices.list_known_files(repository, snapshot.name)
    known_names = sorted({*published_names, *hub_cache.list_files(snapshot)})
    names = _rank_in_repository(known_names, model.path.relative_to(snapshot).as_posix())
    cached_mmproj = _first_usable(snapshot / name for name in names)
    return _find_in_listing(model.listed, model.path) if cached_mmproj is None and model.listed else cached_mmproj


def _first_usable(files: Iterable[Path]) -> Mmproj | None:
    return next((Mmproj(file, file.stat().st_size) for file in files if _read_mmproj_header(file)), None)


def _find_in_listing(listed: CommitListing, model: Path) -> Mmproj | None:
    """Return the mmproj that a repository has for its GGUF `model`, which is a path in the listing's snapshot."""
    names = _rank_in_repository(list(listed.files), model.relative_to(listed.snapshot).as_posix())
    return Mmproj(listed.snapshot / names[0], listed.files[names[0]].size, listed) if names else None


def find_on_hub(model: Path) -> Mmproj | None:
    """Ask the hub for the mmproj of a GGUF in its cache. Raises ModelConfigError."""
    snapshot = find_snapshot(model)
    repository = hub_cache.repository_of(snapshot) if snapshot else None
    if snapshot is None or repository is None:
        return None
    with hub.explaining_errors(repository):
        return _find_in_listing(hub_api.listing(repository, snapshot.name, patient=False), model)


def find_snapshot(file: Path) -> Path | None:
    """Return the snapshot of the hub's cache that contains a file, or None."""
    snapshots = (folder for folder in file.parents if folder.parent.name == "snapshots")
    return next((folder for folder in snapshots if hub_cache.repository_of(folder)), None)


def _rank_in_repository(names: Sequence[str], model: str) -> list[str]:
    """Return the model's mmproj files in the nearest folder that has any, the best first."""
    other_models = _list_other_models(names, model)
    encoders = _rank_encoders(names, model, other_models)
    for folder in PurePosixPath(model).parents:
        if nearest_encoders := [name for name in encoders if PurePosixPath(name).parent == folder]:
            named_after_model = [name for name in nearest_encoders if _is_named_after(name, model)]
            return named_after_model if other_models and named_after_model else nearest_encoders
    return []


def _rank_encoders(names: Iterable[str], model: str, other_models: Sequence[str]) -> list[str]:
    """Return the mmproj files that are not named after another model, the best first."""

    def belongs_to_other(name: str) -> bool:
        is_anonymous = _name_without_quantisation(name) in _ANONYMOUS_NAMES
        return not is_anonymous and any(_is_named_after(name, other) for other in other_models)

    def rank(name: str) -> tuple[bool, bool, int, str]:
        has_other_name = _name_without_quantisation(name) != _name_without_quantisation(model)
        return has_other_name, not _is_named_after(name, model), _rank_type(name), name

    encoders = (name for name in names if _is_mmproj_name(name) and not belongs_to_other(name))
    return sorted(encoders, key=rank)


def _list_other_models(names: Sequence[str], model: str) -> list[str]:
    """Return the models that differ from `model` by more than their quantisation."""
    gguf_models = gguf_names.list_models(names)
    return [name for name in gguf_models if _name_without_variant(name) != _name_without_variant(model)]


def _is_named_after(encoder: str, model: str) -> bool:
    return _name_without_quantisation(encoder) in (_name_without_quantisation(model), _name_without_variant(model))


def _name_without_variant(name: str) -> str:
    """Return the letters and digits that all quantisations of a model have in their names."""
    return re.sub(r"[\W_]", "", _VARIANT_SUFFIX.sub("", gguf_names.short_name(name))).lower()


def _find_beside_model(model: Path, header: GgufContainer) -> Iterator[Path]:
    """Yield the mmproj files near the model that belong to it, the best first."""
    title = header.optional("general.name", "")
    hidden_size = header.optional(f"{header.optional('general.architecture', '')}.embedding_length", 0)
    for folder in list_searched_folders(model):
        names = [file.name for file in visible_files(folder, "*.gguf")]
        nested_files = visible_files(folder, "*/*.gguf")
        names += [file.name for file in nested_files if gguf_names.is_quantisation(file.parent.name)]
        other_models = _list_other_models(names, model.name)
        for name in _rank_encoders(names, model.name, other_models):
            mmproj_header = _read_mmproj_header(folder / name)
            if mmproj_header is None or mmproj_header.width not in (None, hidden_size):
                continue
            has_same_title = bool(title) and mmproj_header.title == title
            is_anonymous = _name_without_quantisation(name) in _ANONYMOUS_NAMES
            if _is_named_after(name, model.name) or has_same_title or (is_anonymous and not other_models):
                yield folder / name


class _MmprojHeader(NamedTuple):
    """What an mmproj's header says about the model that it was made for: its name, and its hidden size (`width`)."""

    title: str
    width: int | None


def _read_mmproj_header(file: Path) -> _MmprojHeader | None:
    """Read an mmproj's header. Return None unless the file is a readable GGUF with a vision tower."""
    try:
        header = GgufContainer(file)
        if not _has_vision_tower(header):
            return None
        return _MmprojHeader(header.optional("general.name", ""), header.optional("clip.vision.projection_dim", None))
    except ModelConfigError, OSError:  # a damaged or unfinished file must not keep the model from serving text
        return None


def _has_vision_tower(file: GgufContainer) -> bool:
    return bool(file.optional("clip.has_vision_encoder", False))


def _is_mmproj_name(name: str) -> bool:
    file_name = PurePosixPath(name).name.lower()
    return _MMPROJ_WORD in file_name and file_name.endswith(".gguf") and not file_name.startswith(".")


def _name_without_quantisation(name: str) -> str:
    """Return the letters and digits of a GGUF's name, without its quantisation and the word for an encoder."""
    stem = re.sub(rf"(?i)[-._]?{_MMPROJ_WORD}", "", gguf_names.short_name(name))
    return re.sub(r"[\W_]", "", gguf_names.QUANTISATION.sub("", f"-{stem}")).lower()


def _rank_type(name: str) -> int:
    words = re.split(r"[-./]", name.lower())
    return next((rank for rank, word in enumerate(_PREFERRED_TYPES) if word in words), len(_PREFERRED_TYPES))
