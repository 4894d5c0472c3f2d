"""Declares the options of `dspark serve`, and checks them into a `ServeRequest`.

That is a parsed command line, not an HTTP request. `choice` picks the process's *role* from it, such as a plain server,
a replica, or a *gateway*, which serves several models through child processes.
"""

from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec import Struct

from dspark.app.multi_model.options import ModelSection, MultiModelOptions, has_several_models, read_sections
from dspark.app.options import binding, conflicts, file_options, help_pages, llama_options
from dspark.app.serving import link_keys, placement
from dspark.app.serving.placement import RankPlacement
from dspark.models.engines.engine import CUDA
from dspark.process.health import progress
from dspark.startup.settings import (
    AnswerMemoryOptions,
    DecodingOptions,
    DraftingOptions,
    HttpOptions,
    JoiningOptions,
    LinkOptions,
    LogOptions,
    ModelOptions,
    ParallelismOptions,
    SpeculativeShorthands,
    common,
)

if TYPE_CHECKING:
    from dspark.app.serving.endpoints import Transport
    from dspark_proto.transports.settings_files import SettingsFile

MAX_LOCAL_WORKERS = 16


def _parse_worker_count(text: str) -> int:
    try:
        count = int(text)
    except ValueError:
        raise typer.BadParameter("give a number of processes; a worker's address goes with --worker") from None
    if not 0 <= count <= MAX_LOCAL_WORKERS:
        raise typer.BadParameter(f"give 0 to {MAX_LOCAL_WORKERS} processes")
    return count


ModelName = Annotated[
    str | None,
    typer.Argument(help="The target, as --target takes it.", show_default=False, autocompletion=common.complete_model),
]
WorkerCount = Annotated[
    int,
    typer.Option(
        parser=_parse_worker_count,
        metavar="COUNT",
        help="How many local worker processes to start. With 0, only other machines draft.",
    ),
]
WorkerAddresses = Annotated[
    list[str] | None,
    typer.Option(help="The address of a worker, such as tcp://10.0.0.7:7777; repeat it for several."),
]
WorkersFile = Annotated[
    Path | None,
    typer.Option(
        help="A file with one worker on each line, as ADDRESS [DRAFTER_DIRECTORY]; '#' begins a comment. Only these "
        "workers draft. It is read once a second: the worker of a new line joins, and that of a deleted line is "
        "drained."
    ),
]
ReplicaCount = Annotated[
    int,
    typer.Option(
        min=1,
        help="How many replicas of the model and its drafter to run behind one URL. They divide this machine's GPUs "
        "or cores, and its RAM. Keys and limits hold for the URL, and other options for each replica.",
    ),
]
Detach = Annotated[
    bool,
    typer.Option(
        "--detach",
        "-d",
        help="Return when the server is ready, and leave it running in the background until `dspark stop`.",
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class ServeOptions(binding.OptionBundle):
    """All options of `dspark serve`. The hidden options are given by a parent process."""

    model_options: ModelOptions
    http: HttpOptions
    decoding: DecodingOptions
    shorthands: SpeculativeShorthands
    drafting: DraftingOptions
    remembering: AnswerMemoryOptions
    joining: JoiningOptions
    link: LinkOptions
    ranks: ParallelismOptions
    logs: LogOptions
    several: MultiModelOptions
    model: ModelName = None
    workers: WorkerCount = 1
    restart_worker: Annotated[bool, typer.Option(help="Start a worker again when it dies.")] = True
    worker: WorkerAddresses = None
    workers_file: WorkersFile = None
    data_parallel_size: ReplicaCount = 1
    detach: Detach = False
    replica_ram_bytes: Annotated[int | None, typer.Option(hidden=True)] = None
    """A replica's share of the RAM."""
    background_folder: Annotated[Path | None, typer.Option(hidden=True)] = None
    """The folder that `dspark serve -d` has made for this server."""
    parent_pid: Annotated[int | None, typer.Option(hidden=True)] = None
    """The parent process. This server ends when that process does."""
    single_answer: Annotated[bool, typer.Option("--single-answer", hidden=True)] = False
    """Whether `dspark run` has only one question."""
    gateway_model: Annotated[str | None, typer.Option(hidden=True, is_eager=True)] = None
    """The name of the --config section that this child of a gateway serves, or "" for a model without a section."""


class ServeRequest(Struct, frozen=True, kw_only=True):
    """A command line of `dspark serve`, in which no two options conflict."""

    context: typer.Context
    """The running command. A context manager that is entered with `with_resource` lasts until the command ends."""
    options: ServeOptions
    model: ModelOptions
    """The model's options, completed by `read_model_options`."""
    speculative: str
    """The --speculative-config, with its shorthands merged in."""
    place: RankPlacement
    """This process's rank under tensor or pipeline parallelism."""
    model_sections: list[ModelSection] | None
    """The models' sections in the --config, or None unless this process is a gateway."""

    @property
    def transport(self) -> Transport | None:
        """The pipes of the Python API, if that has started this process."""
        transport: Transport | None = self.context.obj
        return transport

    @property
    def arguments(self) -> list[str]:
        """The words after `dspark serve`, which children repeat."""
        return list(self.context.meta[help_pages.ARGUMENTS])

    def is_given(self, parameter: str) -> bool:
        return binding.is_given(self.context, parameter)

    def read_settings_files(self) -> dict[str, SettingsFile]:
        """Return the files that the arguments name, for a child to inherit."""
        return dict(file_options.collect_for_command(self.context.params))


def read_request(context: typer.Context, options: ServeOptions) -> ServeRequest:
    """Start the log, and check the options against each other. Raises UserError."""
    if context.obj is not None:
        options = _without_port_options(options)
    speculative = options.shorthands.merge_into(options.decoding.speculative)
    place = find_place(options.ranks, options.parent_pid)
    model = read_model_options(context, options.model_options, options.model)
    options.logs.start(place.name("spark"))
    progress.set_deadline(options.http.progress_deadline_s)
    is_gateway = has_several_models(context)
    derived_values = {
        conflicts.IS_GATEWAY: is_gateway,
        conflicts.IS_PYTHON_API: context.obj is not None,
        conflicts.HAS_FOREIGN_RANKS: not place.owns_group,
        "workers": options.workers if binding.is_given(context, "workers") else 0,
    }
    # A gateway's other options are only defaults, which a model's section may override.
    conflicts.check(context.params | derived_values, only=conflicts.SEVERAL_MODELS if is_gateway else None)
    link_keys.check_ranks_have_secret(place, options.link)
    return ServeRequest(
        context=context,
        options=options,
        model=model,
        speculative=speculative,
        place=place,
        model_sections=read_sections(context, speculative) if is_gateway else None,
    )


def _without_port_options(options: ServeOptions) -> ServeOptions:
    """Drop what a server's --config says about its clients, since the Python API's engine has only its parent."""
    http = replace(options.http, api_key=None, api_key_file=None, allowed_host=None, requests_per_minute=None)
    return replace(options, http=http, detach=False)


def find_place(ranks: ParallelismOptions, parent_pid: int | None) -> RankPlacement:
    """Return this process's rank. A private child, such as the engine of an `LLM`, is no part of its parent's job."""
    if parent_pid is not None:
        placement.ignore_torchrun()
    return placement.place(ranks)


def read_model_options(
    context: typer.Context, parsed_options: ModelOptions, model: str | None, *, is_worker: bool = False
) -> ModelOptions:
    """Complete the parsed options with the positional model name, and with defaults that depend on other options."""
    is_device_given = binding.is_given(context, "device")
    if parsed_options.engine == CUDA and not is_device_given:
        parsed_options = replace(parsed_options, device="cuda")
    options = llama_options.apply_defaults(parsed_options, is_device_given, is_worker=is_worker)
    has_default_cache = not is_worker and options.kv_cache_dtype == "auto"
    if has_default_cache and any(binding.is_given(context, name) for name in ModelOptions.KV_CACHE_TYPES):
        options = replace(options, kv_cache_dtype="f16")  # or the memory planner might choose int8 instead
    if model is None:
        return options
    # The positional name overrides a file's `target`, as everything on the command line does.
    source = context.get_parameter_source("target")
    if source is not None and source.name == "COMMANDLINE":
        raise typer.BadParameter(f"{model!r} names the target too: give one of them", param_hint="--target")
    return replace(options, target=model)
