"""Implements `dspark serve`, `dspark spark` and `dspark worker`.

`serve` runs a verifier together with its drafter. `spark` runs only the verifier, and `worker` only the drafter.
"""

from __future__ import annotations

import json
import os
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from dspark import system
from dspark.app import console, systems
from dspark.app.installing import offer
from dspark.app.instances import children, lifetime, loaded_model, registry
from dspark.app.multi_model import gateway_link
from dspark.app.multi_model.options import ModelSection, SeveralModels, read_sections
from dspark.app.options import binding, common, file_options, help_pages, llama_options
from dspark.app.options.settings import (
    Decoding,
    Drafting,
    Http,
    Joining,
    Link,
    Logs,
    ModelOptions,
    Ranks,
    Remembering,
    Shorthands,
    WorkerHttp,
)
from dspark.app.serving import (
    default_pair,
    endpoints,
    groups,
    link_keys,
    model_setup,
    placement,
    ports,
    process_setup,
    unused_gpu,
    worker_setup,
)
from dspark.app.serving.local_worker import QUICKEST_SCHEME
from dspark.app.serving.model_setup import ResolvedModel
from dspark.app.serving.placement import RankPlacement
from dspark.app.serving.verifier_setup import Verifier, VerifierOptions
from dspark.errors import UserError
from dspark.process import host_memory
from dspark_proto.transports.endpoint import completed

if TYPE_CHECKING:
    from dspark.app.joining.paired_machines import PairedMachines
    from dspark.startup.described_target import DescribedTarget
    from dspark_spark.requests.defaults import SamplingDefaults

MAX_LOCAL_WORKERS = 16


def _parse_worker_count(typed: str) -> int:
    try:
        count = int(typed)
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
        "or cores, and its RAM. Other options hold for each replica. More than 1 needs HAProxy.",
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


def register(app: typer.Typer) -> None:
    """Add the commands."""
    worker_only = ["draft_reach", "curve_clients"]
    app.command()(binding.command(serve, defaults={"target": default_pair.TARGET}, without=worker_only))
    app.command()(binding.command(spark, without=["curve_clients", "invite", "compute", *ModelOptions.DRAFT_ONLY]))
    verifier_only = ["curve_server_key", "access_log", *ModelOptions.TARGET_ONLY, *Ranks.SPARK_ONLY]
    app.command()(binding.command(worker, without=verifier_only))


def serve(
    context: typer.Context,
    parsed: ModelOptions,
    http: Http,
    decoding: Decoding,
    shorthands: Shorthands,
    drafting: Drafting,
    remembering: Remembering,
    joining: Joining,
    link: Link,
    ranks: Ranks,
    logs: Logs,
    several: SeveralModels,
    model: ModelName = None,
    workers: WorkerCount = 1,
    restart_worker: Annotated[bool, typer.Option(help="Start a worker again when it dies.")] = True,
    worker: WorkerAddresses = None,
    workers_file: WorkersFile = None,
    data_parallel_size: ReplicaCount = 1,
    detach: Detach = False,
    replica_ram_bytes: Annotated[int | None, typer.Option(hidden=True)] = None,
    background_folder: Annotated[Path | None, typer.Option(hidden=True)] = None,
    parent_pid: Annotated[int | None, typer.Option(hidden=True)] = None,
    single_answer: Annotated[bool, typer.Option("--single-answer", hidden=True)] = False,
    gateway_model: Annotated[str | None, typer.Option(hidden=True, is_eager=True)] = None,
) -> None:
    """Serve a model over an OpenAI-compatible API, with its drafter on this machine or on another.

    If you name no model, the default one is served with `--quantization int8` on a CPU. A paired machine, or a
    --worker, takes over the drafting unless it measures clearly slower, and the local drafter is then stopped.
    """
    is_given = partial(binding.is_given, context)

    # 1. Read the options. A rank above 0 only follows rank 0.
    speculative = shorthands.merge_into(decoding.speculative)
    place = _place(ranks, parent_pid)
    requested = _read_model_options(context, parsed, model)
    logs.start(place.name("spark"))
    model_sections = read_sections(context, speculative, place)
    joining = _check_replicas(context, data_parallel_size, requested, joining, place)
    if detach and background_folder is None:
        _detach(context, requested if model_sections is None else None, place)
        return
    if model_sections is not None:
        _serve_several_models(context, several, model_sections, http, link, remembering, ranks, background_folder)
        return
    if place.rank > 0:
        requested, _ = default_pair.choose(requested, http, speculative, is_given)
        groups.follow_verifier(place, requested, link.secret_file)
        return
    if workers_file:
        _refuse_other_drafters(worker, workers if is_given("workers") else 0, joining)
        workers = 0
    drafting = _match_depth_policy(drafting, decoding)

    # 2. Read the keys and bind the ports, so that a mistake shows before any download.
    security = link_keys.link_security(link)
    gateway = None if gateway_model is None else gateway_link.GatewayLink(http.client_timeout)
    http = gateway_link.without_access_rules(http) if gateway else http
    endpoint = endpoints.open_endpoint(http, transport=gateway.serve if gateway else context.obj)
    paired = _listen_for_paired_machines(context, joining)
    options = VerifierOptions(
        decoding=replace(decoding, speculative=speculative),
        drafting=drafting,
        remembering=remembering,
        link=link,
        security=security,
        worker_addresses=[completed(address) for address in worker or ()],
        workers_file=workers_file,
        tp_sampler=ranks.tp_sampler,
        chat_template=endpoint.chat_template,
        single_answer=single_answer,
    )
    has_remote_workers = options.names_workers or paired is not None
    _require_drafter(workers, has_remote_workers)
    requested = offer.offer_installation(requested) if place.size == 1 else requested
    endpoint = _tie_to_parent(context, endpoint, parent_pid, replica_ram_bytes)
    if gateway is None:
        requested, http = default_pair.choose(requested, http, speculative, is_given)
    if parent_pid is None and endpoint.sockets:  # the servers of `dspark run` and of the Python API are private
        endpoint = _register(context, endpoint, requested.target, background_folder)
    endpoint = replace(endpoint, http=http, last_lines=paired.invitation_lines if paired else list)
    if data_parallel_size > 1:
        from dspark.app.data_parallel import preparation, supervisor

        deployment = preparation.Deployment(
            replica_count=data_parallel_size,
            model=requested,
            place=place,
            speculative=speculative,
            local_workers=workers,
            names_workers=options.names_workers,
            draft_shortlist=drafting.draft_shortlist,
            logs=logs,
        )
        files = file_options.collect_for_command(context.params)
        supervisor.serve(deployment, endpoint, _repeat_arguments(context, requested), files, remembering.answers_folder)
        return

    # 3. Configure the process. Ranks divide the cores, but a worker gets all, since the ranks wait while it drafts.
    worker_threads = process_setup.resolve_runtime(requested).threads
    rank_options = place.share_of(requested)
    process_setup.prepare(rank_options)
    endpoints.check_sampling_options(http.generation_config, http.override_generation_config)

    # 4. Choose the engine and the drafter, plan the memory, and download.
    if gateway:
        from dspark.app.multi_model.fitting import TrialPlanner

        planner = TrialPlanner(
            options=rank_options,
            speculative=speculative,
            place=place,
            workers=workers,
            names_workers=options.names_workers,
            draft_shortlist=drafting.draft_shortlist,
        )
        gateway.wait_for_memory(planner)
    placed_options, target = _describe_target(rank_options, place, paired)
    unused_gpu.mention(placed_options, target.engine)
    resolved = model_setup.resolve(
        placed_options,
        target,
        speculative,
        place,
        workers=workers,
        has_workers=True if options.names_workers else None,
        has_remote_workers=has_remote_workers,
        draft_shortlist=drafting.draft_shortlist,
        free=paired.fixed_split.memory if paired and paired.fixed_split else None,
    )
    loaded_model.record_for_this_server()

    # 5. Start the drafters, which load while the target does, and serve.
    list_paired_machines = None
    if paired and not workers_file:
        list_paired_machines = context.with_resource(paired.offer_drafting(resolved, options))
    with worker_setup.local_workers(
        replace(resolved.child_options, threads=worker_threads),
        resolved.pair,
        workers,
        drafting,
        restart=restart_worker,
        scheme=QUICKEST_SCHEME,
        remembering=remembering,
        drains=not single_answer,
    ) as local_workers:
        sampling_defaults = _read_sampling_defaults(resolved, http)
        verifier = Verifier(resolved, options, sampling_defaults, local_workers, list_paired_machines)
        _run_verifier(verifier, place, endpoint, paired)


def spark(
    context: typer.Context,
    parsed: ModelOptions,
    http: Http,
    decoding: Decoding,
    shorthands: Shorthands,
    remembering: Remembering,
    link: Link,
    joining: Joining,
    ranks: Ranks,
    logs: Logs,
    model: ModelName = None,
    worker: WorkerAddresses = None,
    workers_file: WorkersFile = None,
    copy: common.PromptLookup = True,
) -> None:
    """Run only the verifier: serve a model whose drafts come from workers elsewhere (`dspark worker`).

    Name the workers with --worker, or in a file that you may edit while this runs. Requests are balanced among them.
    When a worker dies, its requests fail over to another one, or go on without drafts until there is one.
    """
    speculative = shorthands.merge_into(decoding.speculative)
    place = placement.place(ranks)
    requested = _read_model_options(context, parsed, model)
    logs.start(place.name("spark"))
    if place.rank > 0:
        groups.follow_verifier(place, requested, link.secret_file)
        return

    rank_options = place.share_of(requested)
    process_setup.prepare(rank_options)
    has_workers = bool(worker or workers_file)
    target = None if has_workers else model_setup.describe(rank_options, place)
    if (worker and workers_file) or (target and _needs_worker(target, speculative)):
        remedy = "give the drafter's address (repeat it for several), or a --workers-file FILE, and not both"
        raise typer.BadParameter(remedy, param_hint="--worker")
    security = link_keys.link_security(link)
    endpoint = endpoints.open_endpoint(http)
    endpoints.check_sampling_options(http.generation_config, http.override_generation_config)

    lenders = None
    if joining.lenders:
        from dspark.app.joining import paired_machines

        lenders = context.with_resource(paired_machines.listen_with_secret(joining, link.secret_file))
    if lenders or target is None:
        rank_options, target = _describe_target(rank_options, place, lenders)
    unused_gpu.mention(rank_options, target.engine)
    resolved = model_setup.resolve(rank_options, target, speculative, place, has_workers=has_workers)
    options = VerifierOptions(
        decoding=replace(decoding, speculative=speculative),
        drafting=Drafting(copy=copy),
        remembering=remembering,
        link=link,
        security=security,
        worker_addresses=[completed(address) for address in worker or ()],
        workers_file=workers_file,
        tp_sampler=ranks.tp_sampler,
        chat_template=endpoint.chat_template,
    )
    _run_verifier(Verifier(resolved, options, _read_sampling_defaults(resolved, http)), place, endpoint)


def worker(
    context: typer.Context,
    parsed: ModelOptions,
    drafting: Drafting,
    remembering: Remembering,
    link: Link,
    ranks: Ranks,
    logs: Logs,
    http: WorkerHttp,
    model: ModelName = None,
    drafter: Annotated[
        str | None,
        typer.Option(
            metavar="PATH",
            help="A DSpark or DFlash checkpoint, a drafter's GGUF, a small model with any tokenizer, or mtp:MODEL for "
            "a model's MTP head. By default dspark chooses.",
        ),
    ] = None,
    listen: Annotated[
        str,
        typer.Option(
            help="The address to listen on, as HOST or HOST:PORT; 0.0.0.0 is every interface, and port 0 takes a free "
            "one. Instead of tcp:// (ZeroMQ), it may begin with plain+tcp://, plain+ipc://, tls+tcp:// or ucx://."
        ),
    ] = "tcp://127.0.0.1:7777",
    parent_pid: Annotated[int | None, typer.Option(hidden=True)] = None,
    draft_turns: Annotated[str | None, typer.Option(hidden=True)] = None,
    draft_quantization: Annotated[str | None, typer.Option(hidden=True)] = None,
    report_speed: Annotated[bool, typer.Option("--report-speed", hidden=True)] = False,
) -> None:
    """Run a drafter for one or more verifiers (`dspark serve --worker`, or `dspark spark`).

    Give it the same --target as the verifiers. If you name none and `embedded` is not installed, it drafts for the
    default model of `dspark serve`.
    """
    from dspark.hub import hub

    place = _place(ranks, parent_pid)
    logs.start(place.name("worker"))
    options = place.share_of(_read_model_options(context, parsed, model, is_worker=True))
    if model is None and not binding.is_given(context, "target"):
        options = default_pair.choose_for_worker(options)
    process_setup.prepare(options)
    if parent_pid is None and place.rank == 0:
        unused_gpu.mention(options)
    rank_link = link if place.rank == 0 else Link()  # only rank 0 talks to verifiers, so only its host needs the keys
    location = Path(hub.canonical_name(drafter)) if drafter else None  # a path would lose a slash of `https://`
    settings = worker_setup.worker_settings(
        options, drafting, rank_link, http, location, completed(listen), parent_pid, remembering
    )
    if draft_turns is not None:
        settings = replace(settings, draft_turns=tuple(json.loads(draft_turns)))
    if draft_quantization is not None:
        engine_options = replace(settings.engine_options, draft_quantization=draft_quantization)
        settings = replace(settings, engine_options=engine_options)
    if report_speed:
        from dspark.app.serving import draft_speed

        draft_speed.report_speed(settings)
    groups.run_worker(place, options, link.secret_file, settings)


def _place(ranks: Ranks, parent_pid: int | None) -> RankPlacement:
    """Return this process's rank. A private child, such as the engine of an `LLM`, is no part of its parent's job."""
    if parent_pid is not None:
        placement.ignore_torchrun()
    return placement.place(ranks)


def _read_model_options(
    context: typer.Context, parsed: ModelOptions, model: str | None, *, is_worker: bool = False
) -> ModelOptions:
    """Complete the parsed options with the positional model name, and with defaults that depend on other options."""
    options = llama_options.apply_defaults(parsed, binding.is_given(context, "device"), is_worker=is_worker)
    has_default_cache = not is_worker and options.kv_cache_dtype == "auto"
    if has_default_cache and any(binding.is_given(context, name) for name in ModelOptions.KV_CACHE_TYPES):
        options = replace(options, kv_cache_dtype="f16")  # the planner must not quantise a type that is given
    if model is None:
        return options
    # The positional name overrides a file's `target`, as everything on the command line does.
    source = context.get_parameter_source("target")
    if source is not None and source.name == "COMMANDLINE":
        raise typer.BadParameter(f"{model!r} names the target too: give one of them", param_hint="--target")
    return replace(options, target=model)


def _match_depth_policy(drafting: Drafting, decoding: Decoding) -> Drafting:
    """Return the worker's options. At a fixed depth, it must not stop early either."""
    if not decoding.adaptive_depth and drafting.stop_below is None:
        return replace(drafting, stop_below=0.0)
    return drafting


def _serve_several_models(
    context: typer.Context,
    several: SeveralModels,
    sections: list[ModelSection],
    http: Http,
    link: Link,
    remembering: Remembering,
    ranks: Ranks,
    background_folder: Path | None,
) -> None:
    """Run the gateway, which starts this command again for each model that is requested."""
    from dspark.app.multi_model import gateway

    link_keys.link_security(link)  # a wrong file is reported now, and not at the first request
    if context.params["join_listen"] != Joining.OFF and _has_pairings():
        console.say("warning: paired machines are not used by a server of several models")
    gateway.serve(
        several,
        sections,
        _register(context, endpoints.open_endpoint(http), None, background_folder),
        arguments=context.meta[help_pages.ARGUMENTS],
        files=file_options.collect_for_command(context.params),
        answers_folder=remembering.answers_folder,
        load_deadline_s=ranks.load_deadline_s,
    )


def _detach(context: typer.Context, requested: ModelOptions | None, place: RankPlacement) -> None:
    """Run this command again in the background. `requested` is None for a server of several models."""
    if place.rank > 0:
        raise typer.BadParameter("only rank 0 has a server; `dspark launch -d` runs all ranks", param_hint="--detach")
    arguments = context.meta[help_pages.ARGUMENTS]
    if requested and place.size == 1:
        device = offer.offer_installation(requested).device  # the child has no terminal at which to ask
        if device != requested.device:
            arguments = ["--device", device, *arguments]
    children.start_in_background(arguments, file_options.collect_for_command(context.params))


def _check_replicas(
    context: typer.Context, replica_count: int, requested: ModelOptions, joining: Joining, place: RankPlacement
) -> Joining:
    """Refuse what cannot work with several replicas. Return `joining`, which is turned off if there are several."""
    if replica_count == 1:
        return joining
    if context.obj is not None:  # the Python API's transport
        remedy = "leave it out, or run `dspark serve --data-parallel-size`"
        raise UserError(f"data_parallel_size={replica_count}: an LLM has one engine: {remedy}")
    systems.need_posix(f"--data-parallel-size {replica_count}")
    from dspark.app.data_parallel import options

    options.check(replica_count, requested, joining, place)
    if joining.join_listen != Joining.OFF and not context.params["background_folder"] and _has_pairings():
        console.say("warning: paired machines are not used with --data-parallel-size")
    return Joining(join_listen=Joining.OFF)


def _repeat_arguments(context: typer.Context, requested: ModelOptions) -> list[str]:
    """Return this command's arguments for replicas. If the default model was replaced, none may try it again."""
    arguments: list[str] = context.meta[help_pages.ARGUMENTS]
    is_named = binding.is_given(context, "model") or binding.is_given(context, "target")
    if is_named or requested.target == default_pair.TARGET:
        return arguments
    return ["--target", requested.target, *arguments]


def _tie_to_parent(
    context: typer.Context, endpoint: endpoints.Endpoint, parent_pid: int | None, replica_ram_bytes: int | None
) -> endpoints.Endpoint:
    """Make a private server or a replica end with its parent. A replica also keeps to its share of the RAM."""
    if parent_pid is None:
        return endpoint
    silence_warnings = context.with_resource(lifetime.tied_to_parent(parent_pid))
    if replica_ram_bytes is None:
        return replace(endpoint, on_ready=silence_warnings)
    host_memory.assign_share(replica_ram_bytes)
    return endpoint


def _register(
    context: typer.Context, endpoint: endpoints.Endpoint, target: str | None, background_folder: Path | None
) -> endpoints.Endpoint:
    """Let `run`, `status`, `logs` and `stop` find this server, and return an endpoint that reports its readiness.

    `target` is None for a server of several models.
    """
    http = endpoint.http
    port = ports.number(endpoint.sockets)
    key_file = endpoints.key_file_for_clients(http)
    record = registry.Record(
        pid=os.getpid(),
        port=port,
        url=endpoints.local_url(http.host, port),
        target=registry.SEVERAL_MODELS if target is None else registry.canonical_name(target),
        has_several_models=target is None,
        api_key_file=str(key_file.absolute()) if key_file else None,
        process_identity=system.identify_process(os.getpid()),
        shutdown_timeout_s=http.shutdown_timeout,
    )
    return replace(endpoint, on_ready=context.with_resource(lifetime.registered(record, background_folder)))


def _refuse_other_drafters(addresses: list[str] | None, local_workers: int, joining: Joining) -> None:
    """Refuse the options that ask for a drafter which --workers-file would leave unused."""
    conflicts = {"--worker": addresses, "--workers": local_workers, "--invite": joining.invite and not joining.lenders}
    for flag, value in conflicts.items():
        if value:
            raise typer.BadParameter(f"only the file's workers draft: leave out {flag}", param_hint="--workers-file")


def _require_drafter(local_workers: int, has_remote_workers: bool) -> None:
    if local_workers == 0 and not has_remote_workers:
        raise typer.BadParameter("0 leaves the drafts to others: add --invite or a --worker", param_hint="--workers")


def _listen_for_paired_machines(context: typer.Context, joining: Joining) -> PairedMachines | None:
    """Listen until the command ends, or return None if no other machine can connect."""
    if joining == Joining(join_listen=Joining.OFF) or (joining == Joining() and not _has_pairings()):
        return None
    from dspark.app.joining import paired_machines

    return context.with_resource(paired_machines.listen(joining))


def _has_pairings() -> bool:
    from dspark.pairing.store import Store

    try:
        return bool(Store().pairings("guest"))
    except UserError:
        return True  # the attempt to listen then tells the user what is wrong with them


def _describe_target(
    options: ModelOptions, place: RankPlacement, paired: PairedMachines | None
) -> tuple[ModelOptions, DescribedTarget]:
    """Describe the target. The returned options include any layers that are offloaded to paired machines."""
    if paired is None:
        return options, model_setup.describe(options, place)
    return paired.describe_target(options, place)


def _needs_worker(target: DescribedTarget, speculative: str) -> bool:
    from dspark.startup.drafter_choice import needs_worker
    from dspark.startup.speculative import parse

    return needs_worker(parse(speculative), target.located.name, target.outline)


def _read_sampling_defaults(model: ResolvedModel, http: Http) -> SamplingDefaults:
    target = model.pair.target
    ignored_keys = endpoints.ignored_by_tokenizer(target.outline)
    return endpoints.sampling_defaults(
        target.located.on_disk, http.generation_config, endpoints.merge_sampling_options(http), ignored_keys
    )


def _run_verifier(
    verifier: Verifier, place: RankPlacement, endpoint: endpoints.Endpoint, paired: PairedMachines | None = None
) -> None:
    """Load the target and serve it until a signal: over RPC servers, as rank 0 of a group, with a guest, or alone."""
    model = verifier.model
    if verifier.options.names_workers and model.pair.speculative.is_prompt_lookup:
        console.say("warning: prompt lookup needs no drafter, so the workers are not asked")
    model_setup.announce_loading(model)
    if model.pair.engine.options.rpc:
        from dspark.app.serving import rpc_recovery

        with paired.refuse_compute("the model has layers on other machines") if paired else nullcontext():
            rpc_recovery.serve(verifier, endpoint)
    elif place.size > 1:
        with paired.refuse_compute("the server has several ranks already") if paired else nullcontext():
            groups.lead_verifier(place, verifier, endpoint, verifier.options.link.secret_file)
    elif paired:
        paired.serve(verifier, place, endpoint)
    else:
        verifier.serve(verifier.load(), endpoint)
