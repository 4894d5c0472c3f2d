"""Finds a GGUF model's *companion*: a separate GGUF with its MTP head, as llama.cpp's converter writes with `--mtp`.

A GGUF that has the head itself, as its last block with the tensors `nextn.*`, needs no companion.

- On the hub, a companion has `mtp-` in its name, or lies in a folder `MTP/`. The file in the nearest folder and in the
  most similar quantisation wins.
- On disk, it lies in the model's folder, or in an `MTP/` in or beside that. A folder can hold many models, so the file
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
_NORM = frozenset({"model.norm.weight"})
_TAG = re.compile(r"[-.]([A-Z0-9_]+)(-MTP)?\.GGUF$")


def has_head(file: GgufFile) -> bool:
    """Return whether a GGUF has the tensors of an MTP head, in any layout."""
    return any(".nextn." in name for name in file.container.tensors)


def is_companion(file: GgufFile) -> bool:
    """Return whether a GGUF has an MTP head and none of a model's layers."""
    return has_head(file) and not any(name.startswith("blk.0.") for name in file.container.tensors)


@dataclass
class Companion:
    """A file that may hold a model's drafter. Of one that is still on the hub, only the header is fetched."""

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
        """The file or its header. A hub without byte ranges sends all of it. Raises ModelConfigError."""
        if self.located is None:
            return GgufFile(self.path)
        with self.located.named():
            return GgufFile(self.located.headers() or self.located.download())


def list_companions(
    model: SourceOutline, method: str = _MTP, belongs: Callable[[GgufFile], bool] | None = None
) -> Iterator[Companion]:
    """Yield the model's companion files, the best first, including those that cannot be read. Download none.

    `method` is the prefix of their names. `belongs` replaces `is_head_of` as the test of whether a file on disk
    belongs to this model.
    """
    if model.awaited and (listed := model.awaited.listed):
        for name in ranked(listed.files, model.awaited.weights[0], method):
            yield Companion(listed.snapshot / name, partial(_locate_in, listed, name))
    elif hub.NAME.fullmatch(model.name) and not hub.on_disk(model.name):
        yield from _list_on_hub(model.name.partition(":")[0], model.path, method)
    else:
        yield from _list_on_disk(model, method, belongs or partial(is_head_of, model))


def first_readable(companions: Iterable[Companion]) -> Companion | None:
    """Return the first file that is a GGUF, and warn of those before it. Raise ModelConfigError if all are damaged."""
    errors: list[ModelConfigError] = []
    for one in companions:
        try:
            _ = one.file
        except ModelConfigError as error:
            errors.append(error)
            continue
        for damage in errors:
            hub.say_once(f"warning: taking {one.path.name}, because {damage}")
        return one
    if errors:
        raise errors[0]
    return None


def find_head(model: SourceOutline) -> GgufFile | None:
    """Find the file of the model's MTP head, and download it if the model is downloaded. Raises ModelConfigError."""
    # `awaited` is the model's pending download. Until that is done, only the companion's header is fetched.
    if model.awaited and (listed := model.awaited.listed):
        headers = (model.awaited.headers(name) for name in ranked(listed.files, model.awaited.weights[0]))
        return next((GgufFile(path) for path in headers if path), None)
    on_disk = (Companion(one.located.download()) if one.located else one for one in list_companions(model))
    found = first_readable(on_disk)
    return found.file if found else None


def _list_on_disk(model: SourceOutline, method: str, belongs: Callable[[GgufFile], bool]) -> Iterator[Companion]:
    folder = model.path.absolute().parent  # the parts of a large model have a folder of their own, beside `MTP/`
    in_own_folder = "".join(f"[{letter.upper()}{letter}]" for letter in method) + "/*.gguf"
    near = {*folder.glob("*.gguf"), *(file for one in (folder, folder.parent) for file in one.glob(in_own_folder))}
    for name in ranked(map(Path.as_posix, near), (folder / model.path.name).as_posix(), method):
        candidate = Companion(Path(name))
        try:
            is_of_model = belongs(candidate.file)
        except ModelConfigError:
            # Any file may lie there, so only one with this model's name is worth a message.
            is_of_model = is_named_after(candidate.path.name, model.path.name, method)
        if is_of_model:
            yield candidate


def is_named_after(name: str, model_name: str, method: str) -> bool:
    """Return whether a file is called `METHOD-MODEL`, in any quantisation."""
    return stem(name) == f"{method}-{stem(model_name)}"


def ranked(names: Iterable[str], model: str, method: str = _MTP) -> list[str]:
    """Return the names that could be the model's companion, best first.

    A candidate lies in the model's folder or above it, or in the method's folder there. The nearest comes first, and
    ties go to a file that is named after the model, and then to the quantisation that is most like the model's.
    """
    folders: list[PurePosixPath | None] = list(PurePosixPath(model).parents)
    tag, bits = _quantization_of(model)

    def folder_of(name: str) -> PurePosixPath | None:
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
    found = _TAG.search(GGUF_PART.sub("", name).upper())
    tag = found[1] if found else ""
    bits = re.search(r"\d{1,4}", tag)
    return tag, int(bits[0]) if bits else 0


def stem(name: str) -> str:
    """Return a file's name in lower case, without its quantisation tag and extension."""
    return _TAG.sub("", GGUF_PART.sub("", name).upper()).lower().removesuffix(".gguf").removesuffix("-ud")


def is_head_of(model: SourceOutline, file: GgufFile) -> bool:
    """Return whether a file has this model's MTP head, by its final norm or, without one, by its name."""
    head_norm, model_norm = (
        [as_floats(norm) for _, norm in found] for found in (file.outside_layers(_NORM), model.stored(_NORM))
    )
    if not (head_norm and model_norm):  # such a model has no last norm, or keeps it from its head's file
        return has_head(file) and is_named_after(file.path.name, model.path.name, _MTP)
    return has_head(file) and np.array_equal(head_norm, model_norm)


def _list_on_hub(repository: str, model: Path, method: str = _MTP) -> list[Companion]:
    """Return the companions of `model`, which lies in a snapshot folder that is named after its commit.

    Their names are noted on disk, so that the hub is asked again only for one that is not downloaded.
    """
    at = len(model.parts) - model.parts[::-1].index("snapshots")
    commit = model.parts[at]
    name = "/".join(model.parts[at + 1 :])
    snapshot = hub_api.folder_of(repository) / "snapshots" / commit
    cached = (file.relative_to(snapshot).as_posix() for file in snapshot.rglob("*.gguf"))
    # Earlier versions of dspark did not search the method's folder, so their notes `METHOD-*` may wrongly say that
    # there is no companion. Other prefixes keep those from being read.
    kind = "head" if method == _MTP else f"companion-{method}"
    note = hub_api.folder_of(repository) / "dspark-chosen" / f"{kind}-{commit}-{name.replace('/', '--')}"
    list_files = partial(_listing, repository, commit, note.with_name("mtp-silence"))
    try:
        names = note.read_text("utf-8").splitlines()
    except OSError, ValueError:
        if (listed := list_files()) is None:
            whole = (one for one in ranked(cached, name, method) if hub_cache.is_whole(snapshot, one))
            return [Companion(snapshot / one) for one in whole]
        names = ranked(listed.files, name, method)
        if method == _MTP:  # the stored note of a head has one name
            names = names[:1]
        with suppress(OSError):  # a cache may be read-only
            shared_files.put_bytes(note, "\n".join(names).encode())

    def locate(file: str) -> hub.LocatedModel:
        if (listed := list_files()) is None:
            raise ModelConfigError(
                f"{file} is not downloaded, and the hub cannot be asked for it: once it can, run "
                f"`dspark hf download {repository} {file} --revision {commit}`"
            )
        return _locate_in(listed, file)

    return [
        Companion(snapshot / one, None if hub_cache.is_whole(snapshot, one) else partial(locate, one)) for one in names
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
        if 0 <= time.time() - timeout_marker.stat().st_mtime < hub.REMEMBERED_S:
            return None
    try:
        return hub_api.listing(repository, commit, patient=False)  # no retries, since the model runs without a head
    except Exception as error:  # as in `hub.explained`
        if hub_api.diagnosis(error).cause == "silence":  # the request has timed out
            with suppress(OSError):  # a cache may be read-only
                shared_files.put_bytes(timeout_marker, b"")
        return None
