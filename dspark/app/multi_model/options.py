"""The options of a multi-model server, and the sections under `models:` in its --config file.

That server is the *gateway*: it checks keys and limits, and forwards each request to a child *model server*, which is a
`dspark serve` for one model. A *section* has one model's options.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any, ClassVar

import typer
from typer import Option

from dspark.app.options import binding, conflicts
from dspark.errors import UserError
from dspark.startup.settings import LogOptions

NEVER = -1  # the value of --sleep-idle-seconds that keeps models loaded


@dataclass(frozen=True, slots=True)
class MultiModelOptions:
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
        int,
        Option(
            min=0,
            help="The most models that are loaded at once. Embedding models are counted apart. With 0, only the memory "
            "limits them.",
        ),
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
    pooling: str | None = None
    mmproj: str | None = None


ACCESS_OPTIONS = (
    "api_key",
    "api_key_file",
    "no_api_key",
    "allowed_host",
    "allowed_origins",
    "max_requests_per_key",
    "requests_per_minute",
)
"""The fields of `HttpOptions` that the gateway enforces for all models together."""
_GATEWAY_OPTIONS = (
    *ACCESS_OPTIONS,
    *("host", "port", "max_requests", "client_timeout", "shutdown_timeout", "public_metrics", "ui", "detach"),
    "load_deadline_s",
    *(field.name for group in (MultiModelOptions, LogOptions) for field in fields(group)),
)
"""The options that hold for the whole server, and so are refused in a section."""
_MODEL_OPTIONS = (
    "target",
    "served_model_name",
    "drafter",
    "mmproj",
    "worker",
    "workers_file",
    "master_port",
    "pooling",
)
"""The options that describe a single model, and so are allowed only in a section."""


def has_several_models(context: typer.Context) -> bool:
    """Return whether this command is a gateway. Raises UserError for a gateway's option on any other server."""
    parameters = context.params
    if parameters["gateway_model"] is not None:  # this is a gateway's child
        return False
    if parameters["all_models"] or parameters["models_dir"] or context.meta.get(binding.MODEL_SECTIONS):
        return True
    for name in ("models_max", "sleep_idle_seconds"):
        if parameters[name] != getattr(MultiModelOptions(), name):
            raise UserError(f"{_flag(name)} needs a server of several models: add --all-models or --models-dir")
    return False


def read_sections(context: typer.Context, speculative: str) -> list[ModelSection]:
    """Return the models' sections in a gateway's --config. Raises UserError for an option that cannot apply."""
    _check_command(context, speculative)
    sections = []
    for name, section in context.meta.get(binding.MODEL_SECTIONS, {}).items():
        values: dict[str, Any] = binding.file_defaults(context, section)
        if gateway_options := [option for option in _GATEWAY_OPTIONS if option in values]:
            flag = _flag(gateway_options[0])
            raise section.error(f"{flag} holds for the whole server: move it to the top of the file")
        try:
            conflicts.check(values | {conflicts.IS_GATEWAY: True}, only=conflicts.SEVERAL_MODELS)
        except UserError as error:
            raise section.error(str(error)) from None
        aliases = values.get("served_model_name", ())
        target = values.get("target")
        answers_folder, pooling, mmproj = map(values.get, ("answers_folder", "pooling", "mmproj"))
        sections.append(ModelSection(name, target, aliases, answers_folder, pooling, mmproj))
    return sections


def _check_command(context: typer.Context, speculative: str) -> None:
    from dspark.startup.speculative import parse

    if context.params["model"] is not None:
        raise UserError(f"with several models, each request names its own: leave out {context.params['model']!r}")
    model_flags = [_flag(name) for name in _MODEL_OPTIONS if binding.is_given(context, name)]
    if parse(speculative).model:
        model_flags.append("`model` in --speculative-config")
    if model_flags:
        raise UserError(
            f"{model_flags[0]} belongs to one model: set it for that model under `models:` in a --config file"
        )
    folder = context.params["models_dir"]
    try:
        if folder:
            os.listdir(os.path.expanduser(folder))
    except OSError as error:
        raise UserError(f"--models-dir {folder}: {error.strerror}: give the folder that holds your models") from None


def _flag(parameter: str) -> str:
    return f"--{parameter.replace('_', '-')}"
