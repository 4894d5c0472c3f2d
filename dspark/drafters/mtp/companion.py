"""Finds a GGUF model's *companion*: a separate GGUF with its MTP head, as llama.cpp's converter writes with `--mtp`.

A GGUF that has the head itself, as its last block with the tensors `nextn.*`, needs no companion.

- On the hub, a companion has `mtp-` in its name, or is in a folder `MTP/`. The nearest folder wins, and then
  the most similar quantisation.
- On disk, it is in the model's folder, or in an `MTP/` in or beside that. A folder can hold many models, so the file
  must also have the model's final norm, which the converter copies and no quantiser changes. Qwen4 has no final norm,
  so its file must be named `mtp-MODEL`.

The companions of other speculation methods are found in the same way, by the method's name as prefix and as folder, as
in `dspark/dspark-MODEL-Q8_0.gguf`.
"""

import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path, PurePosixPath

import numpy as np

from dspark.hub import gguf_names, hub, hub_api, hub_cache
from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import as_floats
from dspark.models.files.weight_files import GGUF_PART, gguf_files
from dspark.process.files import shared_files
from dspark.targets.outline import SourceOutline

_MTP = "mtp"
_FINAL_NORM_NAMES = frozenset({"model.norm.weight"})
_QUANTIZATION_TAG = re.compile(r"[-.]([A-Z0-9_]+)(-MTP)?\.GGUF$")


def has_head(file: GgufFile) -> bool:
    """Return whether a GGUF has the tensors of an MTP head, in any layout."""
    return any(".nextn." in name for name in file.container.tensors)


def is_companion(file: GgufFile) -> bool:
    """Return whether a GGUF has an MTP head and none of a model's layers."""
    return has_head(file) and not any(name.startswith("blk.0.") for name in file.container.tensors)


@dataclass
class Companion:
    """A file that may hold a model's drafter. If it is still on the hub, only its header is fetched."""

    path: Path
    """Where the file is, or will be after its download."""
    locate: Callable[[], hub.LocatedModel] | None = None
    """A function that asks the hub for the file, or None if it is on disk."""

    @cached_property
    def located(self) -> hub.LocatedModel | None:
        """The pending download, if there is one. Raises ModelConfigError."""
        return self.locate() if self.locate else None

    @cached_property
    def file(self) -> GgufFile:
        """The file, or only its header. A hub without byte ranges sends the whole file. Raises ModelConfigError."""
        if self.located is None:
            return GgufFile(self.path)
        with self.located.naming_repository_in_errors():
            return GgufFile(self.located.headers() or self.located.download())


def list_companions(
    model: SourceOutline, method: str = _MTP, belongs: Callable[[GgufFile], bool] | None = None
) -> Iterator[Companion]:
    """Yield the model's companion files, the best first, including unreadable files. Download nothing.

    `method` is the prefix of their names. `belongs` replaces `is_head_of` as the test of whether a file on disk
    belongs to this model.
    """
    if model.awaited and (listed := model.awaited.listed):  # The model itself is not downloaded yet.
        for name in ranked(listed.files, model.awaited.weights[0], method):
            yield Companion(listed.snapshot / name, partial(_locate_in, listed, name))
    elif hub.NAME.fullmatch(model.name) and not hub.on_disk(model.name):
        yield from _list_on_hub(model.name.partition(":")[0], model.path, method)
    else:
        yield from _list_on_disk(model, method, belongs or partial(is_head_of, model))


def first_readable(companions: Iterable[Companion]) -> Companion | None:
    """Return the first file that is a GGUF, and warn of skipped files. Raise ModelConfigError if all are damaged."""
    errors: list[ModelConfigError] = []
    for candidate in companions:
        try:
            _ = candidate.file
        except ModelConfigError as error:
            errors.append(error)
            continue
        for damage in errors:
            hub.say_once(f"warning: taking {candidate.path.name}, because {damage}")
        return candidate
    if errors:
        raise errors[0]
    return None


def find_head(model: SourceOutline) -> GgufFile | None:
    """Find the file of the model's MTP head, and download it if the model is downloaded. Raises ModelConfigError."""
    # `awaited` is the model's pending download. Until that is done, only the companion's header is fetched.
    if model.awaited and (listed := model.awaited.listed):
        headers = (model.awaited.headers(name) for name in ranked(listed.files, model.awaited.weights[0]))
        return next((GgufFile(path) for path in headers if path), None)
    downloaded = (
        Companion(candidate.located.download()) if candidate.located else candidate
        for candidate in list_companions(model)
    )
    head_companion = first_readable(downloaded)
    return head_companion.file if head_companion else None


def _list_on_disk(model: SourceOutline, method: str, belongs: Callable[[GgufFile], bool]) -> Iterator[Companion]:
    folder = model.path.absolute().parent  # the parts of a large model have a folder of their own, beside `MTP/`
    method_folder_pattern = "".join(f"[{letter.upper()}{letter}]" for letter in method) + "/*.gguf"
    nearby_files = {
        *folder.glob("*.gguf"),
        *(file for parent in (folder, folder.parent) for file in parent.glob(method_folder_pattern)),
    }
    for name in ranked(map(Path.as_posix, nearby_files), (folder / model.path.name).as_posix(), method):
        candidate = Companion(Path(name))
        try:
            is_of_model = belongs(candidate.file)
        except ModelConfigError:
            # An unreadable file is yielded, and so reported, only if it is named after this model.
            is_of_model = is_named_after(candidate.path.name, model.path.name, method)
        if is_of_model:
            yield candidate


def is_named_after(name: str, model_name: str, method: str) -> bool:
    """Return whether a file is called `METHOD-MODEL`, in any quantisation."""
    return stem(name) == f"{method}-{stem(model_name)}"


def ranked(names: Iterable[str], model: str, method: str = _MTP) -> list[str]:
    """Return the names that could be the model's companion, best first.

    A candidate is in the model's folder or above it, or in the method's folder there. The nearest comes first, and
    ties go to a file that is named after the model, and then to the quantisation that is most like the model's.
    """
    folders: list[PurePosixPath | None] = list(PurePosixPath(model).parents)
    tag, bits = _quantization_of(model)

    def folder_of(name: str) -> PurePosixPath | None:
        """Return the model folder that this companion would belong to, or None if the name is no companion's."""
        path = PurePosixPath(name)
        if path.name.startswith("."):  # such as the `._NAME` of macOS
            return None
        if method == _MTP and gguf_names.in_head_folder(name):
            return path.parent.parent
        if f"{method}-" not in path.name:
            return None
        is_in_own_folder = path.parent.name.lower() == method and path.parent not in folders
        return path.parent.parent if is_in_own_folder else path.parent

    def rank(name: str) -> tuple[int, bool, bool, int, str]:
        candidate_tag, candidate_bits = _quantization_of(name)
        is_named_otherwise = not is_named_after(PurePosixPath(name).name, PurePosixPath(model).name, method)
        distance = folders.index(folder_of(name))
        return distance, is_named_otherwise, candidate_tag != tag, abs(candidate_bits - bits), name

    other_ggufs = (name for name in names if name.endswith(".gguf") and name != model)
    first_parts = (name for name in other_ggufs if name == gguf_files(name)[0])  # these stand for their split GGUFs
    return sorted((name for name in first_parts if folder_of(name) in folders), key=rank)


def _quantization_of(name: str) -> tuple[str, int]:
    """Return the quantisation tag in a file name and its number of bits, such as ("Q4_K_M", 4)."""
    tag_match = _QUANTIZATION_TAG.search(GGUF_PART.sub("", name).upper())
    tag = tag_match[1] if tag_match else ""
    bits = re.search(r"\d{1,4}", tag)
    return tag, int(bits[0]) if bits else 0


def stem(name: str) -> str:
    """Return a file's name in lower case, without its quantisation tag and extension."""
    return _QUANTIZATION_TAG.sub("", GGUF_PART.sub("", name).upper()).lower().removesuffix(".gguf").removesuffix("-ud")


def is_head_of(model: SourceOutline, file: GgufFile) -> bool:
    """Return whether a file has this model's MTP head, by its final norm or, without one, by its name."""
    head_norm, model_norm = (
        [as_floats(norm) for _, norm in named_tensors]
        for named_tensors in (file.outside_layers(_FINAL_NORM_NAMES), model.stored(_FINAL_NORM_NAMES))
    )
    if not (head_norm and model_norm):  # The model or the head's file has no final norm.
        return has_head(file) and is_named_after(file.path.name, model.path.name, _MTP)
    return has_head(file) and np.array_equal(head_norm, model_norm)


def _list_on_hub(repository: str, model: Path, method: str = _MTP) -> list[Companion]:
    """Return the companions of `model`, which is in a snapshot folder that is named after its commit.

    Their names are noted on disk, so that the hub is asked again only for a companion that is not downloaded.
    """
    commit_index = len(model.parts) - model.parts[::-1].index("snapshots")
    commit = model.parts[commit_index]
    model_name = "/".join(model.parts[commit_index + 1 :])
    snapshot = hub_api.folder_of(repository) / "snapshots" / commit
    cached_names = (file.relative_to(snapshot).as_posix() for file in snapshot.rglob("*.gguf"))
    # Earlier versions of dspark did not search the method's folder, so their notes `METHOD-*` may wrongly say that
    # there is no companion. Other prefixes keep those notes from being read.
    note_prefix = "head" if method == _MTP else f"companion-{method}"
    note_path = (
        hub_api.folder_of(repository) / "dspark-chosen" / f"{note_prefix}-{commit}-{model_name.replace('/', '--')}"
    )
    list_files = partial(_listing, repository, commit, note_path.with_name("mtp-silence"))
    try:
        names = note_path.read_text("utf-8").splitlines()
    except OSError, ValueError:
        if (listed := list_files()) is None:
            candidates = ranked(cached_names, model_name, method)
            return [Companion(snapshot / name) for name in candidates if hub_cache.is_whole(snapshot, name)]
        names = ranked(listed.files, model_name, method)
        if method == _MTP:  # the stored note of a head has one name
            names = names[:1]
        with suppress(OSError):  # a cache may be read-only
            shared_files.put_bytes(note_path, "\n".join(names).encode())

    def locate(file: str) -> hub.LocatedModel:
        if (listed := list_files()) is None:
            raise ModelConfigError(
                f"{file} is not downloaded, and the hub cannot be asked for it: once it can, run "
                f"`dspark hf download {repository} {file} --revision {commit}`"
            )
        return _locate_in(listed, file)

    return [
        Companion(snapshot / name, None if hub_cache.is_whole(snapshot, name) else partial(locate, name))
        for name in names
    ]


def _locate_in(listed: hub_api.CommitListing, name: str) -> hub.LocatedModel:
    """Return a companion's pending download. With `is_staged`, the repository's name does not resolve to this file."""
    return hub.LocatedModel(listed.snapshot / name, listed, gguf_files(name), is_staged=True)


def _listing(repository: str, commit: str, timeout_marker: Path) -> hub_api.CommitListing | None:
    """List the repository's files, or return None when offline.

    A timeout is remembered for a day by the age of the file `timeout_marker`. Otherwise a firewall that drops packets
    would delay every start.
    """
    with suppress(OSError):
        if 0 <= time.time() - timeout_marker.stat().st_mtime < hub.FAILURE_CACHE_S:
            return None
    try:
        return hub_api.listing(repository, commit, patient=False)  # no retries, since the model runs without a head
    except Exception as error:  # as in `hub.explaining_errors`
        if hub_api.classify_error(error).cause == "silence":  # the request has timed out
            with suppress(OSError):  # a cache may be read-only
                shared_files.put_bytes(timeout_marker, b"")
        return None
