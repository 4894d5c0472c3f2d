"""The file that holds the MTP head of a GGUF which has none: what llama.cpp's converter writes with `--mtp`.

On the hub it is found by llama.cpp's rule, and in a folder `MTP/`. A folder on disk holds many models, so there it must
also have the model's last norm, which the converter copies and no quantiser changes.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path, PurePosixPath

import numpy as np

from dspark.hub import gguf_names, hub, hub_api, hub_cache
from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import as_floats
from dspark.models.files.weight_files import GGUF_PART, gguf_files
from dspark.process import shared_files
from dspark.targets.outline import SourceOutline

_MTP = "mtp"
_HEADS = "[Mm][Tt][Pp]/*.gguf"
_NORM = frozenset({"model.norm.weight"})
_TAG = re.compile(r"[-.]([A-Z0-9_]+)(-MTP)?\.GGUF$")


def has_head(file: GgufFile) -> bool:
    """In any layout."""
    return any(".nextn." in name for name in file.container.tensors)


def is_one(file: GgufFile) -> bool:
    """Whether a GGUF has a head and none of a model's layers."""
    return has_head(file) and not any(name.startswith("blk.0.") for name in file.container.tensors)


def of(model: SourceOutline, method: str = _MTP, belongs: Callable[[GgufFile], bool] | None = None) -> GgufFile | None:
    """It is downloaded if the model is. Raises ModelConfigError.

    method: with which its name begins. belongs: whether a file on disk is this model's, if that is not `is_head_of`.
    """
    if model.awaited and (listed := model.awaited.listed):
        headers = (model.awaited.headers(name) for name in ranked(listed.files, model.awaited.weights[0], method))
        return next((GgufFile(path) for path in headers if path), None)
    if hub.NAME.fullmatch(model.name) and not hub.on_disk(model.name):
        found = _on_hub(model.name.partition(":")[0], model.path, method)
        return GgufFile(found) if found else None
    folder = model.path.absolute().parent  # the parts of a large model have a folder of their own, beside `MTP/`
    near = [*folder.glob("*.gguf"), *(file for one in (folder, folder.parent) for file in one.glob(_HEADS))]
    for name in ranked(map(str, near), str(folder / model.path.name), method):
        with suppress(ModelConfigError):  # any file may lie there, also one that is still being written
            file = GgufFile(Path(name))
            if belongs(file) if belongs else is_head_of(model, file):
                return file
    return None


def ranked(names: Iterable[str], model: str, method: str = _MTP) -> list[str]:
    """Those in the model's folder or above it, or in an `MTP/` there: the nearest first, then by how like the model's
    their format is."""
    folders: list[PurePosixPath | None] = list(PurePosixPath(model).parents)
    tag, bits = _format(model)

    def place(name: str) -> PurePosixPath | None:
        path = PurePosixPath(name)
        if method == _MTP and gguf_names.in_head_folder(name):
            return path.parent.parent
        return path.parent if f"{method}-" in path.name else None

    def rank(name: str) -> tuple[int, bool, int, str]:
        own_tag, own_bits = _format(name)
        return folders.index(place(name)), own_tag != tag, abs(own_bits - bits), name

    firsts = (name for name in names if name.endswith(".gguf") and gguf_files(name)[0] == name != model)
    return sorted((name for name in firsts if place(name) in folders), key=rank)


def _format(name: str) -> tuple[str, int]:
    """Q4_K_M and 4, for example."""
    tag = found[1] if (found := _TAG.search(GGUF_PART.sub("", name).upper())) else ""
    return tag, int(bits[0]) if (bits := re.search(r"\d{1,4}", tag)) else 0


def stem(name: str) -> str:
    """Of a file, in lower case and without its format."""
    return _TAG.sub("", GGUF_PART.sub("", name).upper()).lower().removesuffix(".gguf").removesuffix("-ud")


def is_head_of(model: SourceOutline, file: GgufFile) -> bool:
    own, wanted = (
        [as_floats(norm) for _, norm in found] for found in (file.outside_layers(_NORM), model.stored(_NORM))
    )
    if not (own and wanted):  # such a model has no last norm, or keeps it from its head's file
        return has_head(file) and stem(file.path.name) == f"{_MTP}-{stem(model.path.name)}"
    return has_head(file) and np.array_equal(own, wanted)


def _on_hub(repository: str, model: Path, method: str = _MTP) -> Path | None:
    """model: within a folder that is named after its commit. Once it is known, the hub is not asked again."""
    at = len(model.parts) - model.parts[::-1].index("snapshots")
    commit = model.parts[at]
    name = "/".join(model.parts[at + 1 :])
    snapshot = hub_api.folder_of(repository) / "snapshots" / commit
    cached = (file.relative_to(snapshot).as_posix() for file in snapshot.rglob("*.gguf"))
    # Notes that begin with `mtp-` are of releases that did not look into `MTP/`.
    kind = "head" if method == _MTP else method
    note = hub_api.folder_of(repository) / "dspark-chosen" / f"{kind}-{commit}-{name.replace('/', '--')}"
    try:
        chosen = note.read_text("utf-8")
    except (OSError, ValueError):
        if (listed := _listing(repository, commit, note.with_name("mtp-silence"))) is None:
            whole = (one for one in ranked(cached, name, method) if hub_cache.is_whole(snapshot, one))
            return next((snapshot / one for one in whole), None)
        chosen = next(iter(ranked(listed.files, name, method)), "")
        with suppress(OSError):  # a cache may be read-only
            shared_files.put_bytes(note, chosen.encode())
    if not chosen:
        return None
    if not hub_cache.is_whole(snapshot, chosen):
        with hub.explained(repository):
            hub.fetch_weights(hub_api.listing(repository, commit), f"{chosen} of {repository}", gguf_files(chosen))
    return snapshot / chosen


def _listing(repository: str, commit: str, silence: Path) -> hub_api.Listing | None:
    """None when offline. The silence of a firewall is remembered for a day, or every start would wait for it."""
    with suppress(OSError):
        if 0 <= time.time() - silence.stat().st_mtime < hub.REMEMBERED_S:
            return None
    try:
        return hub_api.listing(repository, commit, patient=False)
    except Exception as error:  # as in `hub.explained`
        if hub_api.diagnosis(error).cause == "silence":
            with suppress(OSError):  # a cache may be read-only
                shared_files.put_bytes(silence, b"")
        return None
