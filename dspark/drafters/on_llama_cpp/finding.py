"""Which GGUF a drafter's name stands for: its own, or `METHOD:MODEL` for the drafter that a model brings."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from dspark.drafters import draft_model
from dspark.drafters.mtp import companion
from dspark.drafters.mtp.stored import NoHeadError
from dspark.drafters.on_llama_cpp import graph
from dspark.drafters.on_llama_cpp.graph import Form
from dspark.hub import hub
from dspark.hub.hub import Located
from dspark.models import families
from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp.engine import WITH_HEADS
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.weight_files import is_gguf
from dspark.targets.outline import SourceOutline, TargetOutline, open_outline

MTP = "mtp"
METHODS = (MTP, "dspark", "dflash", "eagle3")
"""In the order in which a model's own drafter is looked for. A companion file begins with its method and a hyphen."""


class Found(NamedTuple):
    """place: where in its model it lies, in words. model: whose file it is, which may lack tensors until `fetch`.

    located: where the file has only its header so far.
    """

    file: GgufFile
    place: str = ""
    model: SourceOutline | None = None
    located: Located | None = None


def may_bring(method: str, model: TargetOutline, *, apart: bool = False) -> bool:
    """Whether the model may have a drafter that only llama.cpp runs. apart: in another process than the model's."""
    if not isinstance(model, SourceOutline) or model.gguf is None:
        return False
    own = graph.architecture_of(model.gguf)
    return method != MTP or (own in WITH_HEADS and not families.has_mtp(own)) or (own == "gemma4" and not apart)


def of_model(method: str, model: TargetOutline) -> Found:
    """May download a companion file. Raises NoHeadError, and ModelConfigError."""
    what = "MTP head" if method == MTP else f"{method} drafter"
    if not isinstance(model, SourceOutline) or model.gguf is None:
        raise NoHeadError(f"{model.name} is no GGUF, so it has no {what} for llama.cpp: name the drafter itself")
    if method == MTP and graph.form_of(model.gguf) is Form.HEAD:
        return Found(model.gguf, "GGUF", model)
    file = companion.of(model, method, _belongs(method, model))
    if file is None or graph.form_of(file) is None:
        raise NoHeadError(
            f"{model.name} has no {what}, neither in its GGUF nor in a file {method}-*.gguf beside it: fetch that "
            "file, or name another drafter"
        )
    return Found(file, f"companion file {file.path.name}")


def _belongs(method: str, model: SourceOutline) -> Callable[[GgufFile], bool]:
    """A folder on disk holds many models. An assistant's size tells its model, and the others' names have to."""
    if method != MTP:
        return lambda file: companion.stem(file.path.name) == f"{method}-{companion.stem(model.path.name)}"
    if model.gguf is not None and graph.architecture_of(model.gguf) in WITH_HEADS:
        return partial(companion.is_head_of, model)
    return lambda file: (
        graph.form_of(file) is Form.ASSISTANT and (graph.read(file).target_size == model.config.hidden_size)
    )


def is_of_model(where: str) -> bool:
    return where.startswith(tuple(f"{method}:" for method in METHODS))


def model_in(where: str, *, in_parts: bool = True) -> tuple[str, TargetOutline]:
    """Method and model of a name that `is_of_model`. Raises ModelConfigError."""
    method, _, name = where.partition(":")
    model, _, revision = (name, "", "") if hub.on_disk(name) else name.partition("@")
    try:
        return method, open_outline(model, revision=revision or None, in_parts=in_parts)
    except ModelConfigError as error:
        raise ModelConfigError(f"the drafter's model {str(error).removeprefix('--target ')}") from None


def named(where: str, *, in_parts: bool = True) -> Found:
    """Raises ModelConfigError."""
    if is_of_model(where):
        return of_model(*model_in(where, in_parts=in_parts))
    if (own := own_file(where)) is None:
        raise ModelConfigError(f"the drafter {where} is no GGUF: convert it with llama.cpp's convert_hf_to_gguf.py")
    return own


def own_file(where: str) -> Found | None:
    """None for a name that stands for no GGUF. Raises ModelConfigError."""
    if not draft_model.names_gguf(where):
        return None
    located = hub.locate(where)
    if located.is_whole:
        return Found(GgufFile(located.path)) if is_gguf(located.path) else None
    with suppress(ModelConfigError), located.named():  # the whole file then says what is wrong
        if header := located.headers():
            return Found(GgufFile(header), located=located)
    return Found(GgufFile(located.download()))
