"""Resolves a drafter's name to a GGUF.

The name either names a standalone GGUF, or is `METHOD:MODEL` for a drafter that is bundled with a model. A bundled
drafter is in the model's GGUF, or in a companion file next to it.

A *method* is a kind of speculation, such as `mtp`. A `TargetOutline` is a stub of a model, whose files may be only
partly downloaded. An *assistant* is Gemma 4's drafter, which counts as its MTP head.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from dspark.drafters import draft_model
from dspark.drafters.mtp import companion
from dspark.drafters.mtp.stored import NoHeadError
from dspark.drafters.on_llama_cpp import graph
from dspark.drafters.on_llama_cpp.graph import LlamaDrafterType
from dspark.hub import hub
from dspark.hub.hub import LocatedModel
from dspark.models import families
from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp.engine import MTP_ARCHITECTURES
from dspark.models.files import kept_files
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.weight_files import is_gguf
from dspark.targets.outline import SourceOutline, TargetOutline, open_outline

MTP = "mtp"
METHODS = (MTP, "dspark", "dflash", "eagle3")
"""The methods in the order in which a bundled drafter is looked for. A companion file is named `METHOD-*.gguf`."""


class DrafterFile(NamedTuple):
    """The GGUF that holds a drafter."""

    file: GgufFile
    place: str = ""
    """A phrase for messages that says where a bundled drafter is."""
    model: SourceOutline | None = None
    """The model, if the drafter is in the model's GGUF. That file may lack tensors until `fetch` is called."""
    located: LocatedModel | None = None
    """The pending download, if `file` has only its header so far."""

    @property
    def path(self) -> Path:
        """Where the whole file is, or will be after its download."""
        return self.located.path if self.located else self.file.path


def may_bundle(method: str, model: TargetOutline, *, apart: bool = False) -> bool:
    """Return whether the model may bundle a drafter that only llama.cpp can run.

    `apart` says that the drafter would run in another process than the model.
    """
    if not isinstance(model, SourceOutline) or model.gguf is None:
        return False
    architecture = graph.architecture_of(model.gguf)
    if method != MTP:
        return True
    if architecture == "gemma4":  # its assistant reads the target's KV cache
        return not apart
    return architecture in MTP_ARCHITECTURES and not has_native_mtp(model.gguf)


def has_native_mtp(file: GgufFile) -> bool:
    """Return whether the kind `mtp` knows this file's layout. llama.cpp reads some variants that dspark refuses."""
    if not families.has_mtp(graph.architecture_of(file)):
        return False
    try:
        file.config()
    except ModelConfigError:
        return False
    return True


def find_bundled(method: str, model: TargetOutline) -> DrafterFile:
    """Find the drafter that is bundled with a model. Of a companion on the hub, only the header is fetched.

    Raises NoHeadError if there is none, and ModelConfigError for other failures.
    """
    drafter_name = "MTP head" if method == MTP else f"{method} drafter"
    if not isinstance(model, SourceOutline) or model.gguf is None:
        raise NoHeadError(
            f"{model.name} is no GGUF, so it has no {drafter_name} for llama.cpp: name the drafter itself"
        )
    if is_inside(method, model):
        return DrafterFile(model.gguf, "GGUF", model)
    companion_file = companion.first_readable(list_companions(method, model))
    if companion_file is None:
        raise NoHeadError(
            f"{model.name} has no {drafter_name}, neither in its GGUF nor in a file {method}-*.gguf beside it: "
            "fetch that file, or name another drafter"
        )
    return open_companion(method, companion_file)


def is_inside(method: str, model: SourceOutline) -> bool:
    """Return whether the model's own GGUF has a drafter of this method."""
    return method == MTP and model.gguf is not None and graph.drafter_type_of(model.gguf) is LlamaDrafterType.HEAD


def list_companions(method: str, model: SourceOutline) -> Iterator[companion.Companion]:
    """Yield the model's companion files of one method, the best first."""
    return companion.list_companions(model, method, _companion_filter(method, model))


def open_companion(method: str, companion_file: companion.Companion) -> DrafterFile:
    """Open a companion file. Raises ModelConfigError, or NoHeadError for an MTP head that llama.cpp does not know."""
    if graph.drafter_type_of(companion_file.file) is None:
        error_class = NoHeadError if method == MTP else ModelConfigError
        raise error_class(
            f"{companion_file.path} is a GGUF of {graph.architecture_of(companion_file.file)}, and no drafter"
        )
    place = f"companion file {companion_file.path.name}"
    return DrafterFile(companion_file.file, place, located=companion_file.located)


def _companion_filter(method: str, model: SourceOutline) -> Callable[[GgufFile], bool]:
    """Return a test of whether a companion file belongs to this model, since a folder may hold many models.

    An assistant is recognised by its hidden size. The other drafters have to be recognised by their names.
    """
    if method != MTP:
        return lambda file: companion.is_named_after(file.path.name, model.path.name, method)
    if model.gguf is not None and graph.architecture_of(model.gguf) in MTP_ARCHITECTURES:
        return partial(companion.is_head_of, model)
    return lambda file: (
        graph.drafter_type_of(file) is LlamaDrafterType.ASSISTANT
        and (graph.read(file).target_size == model.config.hidden_size)
    )


def names_bundled(where: str) -> bool:
    """Return whether a drafter's name has the form `METHOD:MODEL`."""
    return where.startswith(tuple(f"{method}:" for method in METHODS))


def open_bundling_model(where: str, *, partial_download: bool = True) -> tuple[str, TargetOutline]:
    """Return the method and the opened model of a name `METHOD:MODEL`. Raises ModelConfigError.

    With `partial_download`, the model may stay partly downloaded.
    """
    method, _, name = where.partition(":")
    model, _, revision = (name, "", "") if hub.on_disk(name) else name.partition("@")
    try:
        return method, open_outline(model, revision=revision or None, partial_download=partial_download)
    except ModelConfigError as error:
        raise ModelConfigError(f"the drafter's model {error.rename_option('--target')}") from None


def find(where: str, *, partial_download: bool = True) -> DrafterFile:
    """Find the GGUF for either form of a drafter's name. Raises ModelConfigError."""
    if names_bundled(where):
        return find_bundled(*open_bundling_model(where, partial_download=partial_download))
    if (standalone := find_standalone(where)) is None:
        raise ModelConfigError(f"the drafter {where} is no GGUF: convert it with llama.cpp's convert_hf_to_gguf.py")
    return standalone


def find_standalone(where: str) -> DrafterFile | None:
    """Find a standalone drafter, or return None if `where` names no GGUF. Raises ModelConfigError."""
    where = kept_files.locate_name(where)
    if not draft_model.is_gguf_name(where):
        return None
    located = hub.locate(where)
    if located.is_whole:
        return DrafterFile(GgufFile(located.path)) if is_gguf(located.path) else None
    # Reading the whole file below reports the error.
    with suppress(ModelConfigError), located.naming_repository_in_errors():
        if header := located.headers():
            return DrafterFile(GgufFile(header), located=located)
    return DrafterFile(GgufFile(located.download()))
