"""The options of a server of several models, and the section `models` of its --config."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any, ClassVar

import typer
from typer import Option

from dspark.app.options import binding
from dspark.app.options.settings import Joining, Logs
from dspark.app.serving.placement import RankPlacement
from dspark.errors import UserError

NEVER = -1


@dataclass(frozen=True, slots=True)
class SeveralModels:
    """Which models a server offers, and when it unloads them."""

    TITLE: ClassVar[str] = "Several models on one port"

    all_models: Annotated[
        bool,
        Option("--all-models", help="Offer all models that `dspark ls` shows, and load the one that a request names."),
    ] = False
    models_dir: Annotated[
        Path | None, Option(help="Offer the GGUFs and the model folders in this folder, and load them on request.")
    ] = None
    models_max: Annotated[
        int, Option(min=0, help="The most models that are loaded at once. With 0, only the memory limits them.")
    ] = 4
    sleep_idle_seconds: Annotated[
        int, Option(min=NEVER, help="Unload a model after this many seconds without a request; -1 keeps it loaded.")
    ] = NEVER


@dataclass(frozen=True, slots=True)
class ModelSection:
    """What the gateway needs of one model's section in the --config. The model server reads the rest itself."""

    name: str
    target: str | None = None
    aliases: Sequence[str] = ()
    answers_folder: str | None = None


ACCESS_OPTIONS = (
    "api_key",
    "api_key_file",
    "allowed_host",
    "allowed_origins",
    "max_requests_per_key",
    "requests_per_minute",
)
"""The fields of `Http` that the gateway enforces for all models together."""
_GATEWAY_OPTIONS = (
    *ACCESS_OPTIONS,
    *("host", "port", "max_requests", "client_timeout", "shutdown_timeout", "public_metrics", "ui", "detach"),
    "load_deadline_s",
    *(field.name for group in (SeveralModels, Logs) for field in fields(group)),
)
_MODEL_OPTIONS = ("target", "served_model_name", "drafter", "mmproj", "worker", "workers_file", "master_port")
"""The options whose value cannot be right for two models."""
_UNSUPPORTED_OPTIONS: dict[str, tuple[object, ...]] = {
    "data_parallel_size": (1,),
    "nnodes": (1,),
    "rpc": ("",),
    "invite": (False,),
    "lenders": (0,),
    "compute": ("auto", "off"),
    "join_listen": (Joining.OFF, Joining().join_listen),
}
"""The options that need a server of one model, each with the values that ask for nothing."""


def read_sections(context: typer.Context, speculative: str, place: RankPlacement) -> list[ModelSection] | None:
    """Return the models' sections, or None if this command serves one model.

    Raises UserError for an option that cannot apply.
    """
    parameters = context.params
    if parameters["gateway_model"] is not None:
        return None
    written = context.meta.get(binding.MODEL_SECTIONS, {})
    if not (parameters["all_models"] or parameters["models_dir"] or written):
        for name in ("models_max", "sleep_idle_seconds"):
            if parameters[name] != getattr(SeveralModels(), name):
                raise UserError(f"{_flag(name)} needs a server of several models: add --all-models or --models-dir")
        return None
    _check_command(context, speculative, place)

    sections = []
    for name, section in written.items():
        values: dict[str, Any] = binding.file_defaults(context, section)
        if shared := [option for option in _GATEWAY_OPTIONS if option in values]:
            raise section.error(f"{_flag(shared[0])} holds for the whole server: move it to the top of the file")
        if problem := _explain_unsupported(values):
            raise section.error(problem)
        aliases = values.get("served_model_name", ())
        sections.append(ModelSection(name, values.get("target"), aliases, values.get("answers_folder")))
    return sections


def _check_command(context: typer.Context, speculative: str, place: RankPlacement) -> None:
    from dspark.startup.speculative import parse

    if context.obj is not None:  # the Python API's transport
        raise UserError("an LLM has one model: create one LLM for each, or run `dspark serve --all-models`")
    if problem := _explain_unsupported(context.params):
        raise UserError(problem)
    if not place.owns_group:
        raise UserError("torchrun does not work with several models: start the server without it")
    if context.params["model"] is not None:
        raise UserError(f"with several models, each request names its own: leave out {context.params['model']!r}")
    specific = [_flag(name) for name in _MODEL_OPTIONS if binding.is_given(context, name)]
    if parse(speculative).model:
        specific.append("`model` in --speculative-config")
    if specific:
        raise UserError(f"{specific[0]} belongs to one model: set it for that model under `models:` in a --config file")
    folder = context.params["models_dir"]
    try:
        if folder:
            os.listdir(os.path.expanduser(folder))
    except OSError as error:
        raise UserError(f"--models-dir {folder}: {error.strerror}: give the folder that holds your models") from None


def _explain_unsupported(values: Mapping[str, object]) -> str | None:
    for name, neutral_values in _UNSUPPORTED_OPTIONS.items():
        if name in values and str(values[name]) not in map(str, neutral_values):
            return f"{_flag(name)} does not work with several models: give such a model a server of its own"
    return None


def _flag(parameter: str) -> str:
    return f"--{parameter.replace('_', '-')}"
