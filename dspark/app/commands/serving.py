"""`dspark serve`, `dspark spark` and `dspark worker`: the roles of a served model."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from dspark.app import console
from dspark.app.joining import borrowing, inviting, offering
from dspark.app.options import binding, common, llama_options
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
from dspark.app.serving import cores, default_pair, endpoints, groups, link_keys, placement, roles
from dspark.app.serving.local_worker import QUICKEST_SCHEME, LocalWorker, OwnWorkers
from dspark.startup.capacity import WORKER_SLOTS
from dspark_proto.transports.endpoint import completed

if TYPE_CHECKING:
    from dspark.pairing.host import Host
    from dspark.startup.pair import Described, Pair
    from dspark_spark.build import Spark
    from dspark_spark.requests.defaults import SamplingDefaults

Model = Annotated[str | None, typer.Argument(help="The target, as --target takes it.", show_default=False)]
Workers = Annotated[
    int, typer.Option(min=0, max=16, help="How many worker processes to start. With 0, only other machines draft.")
]
Addresses = Annotated[
    list[str] | None,
    typer.Option(help="The address of a worker, such as tcp://10.0.0.7:7777; repeat it for several."),
]
_CACHE_TYPES = "kv_cache_dtype", "cache_type_k", "cache_type_v"


def register(app: typer.Typer) -> None:
    """Add the commands."""
    of_others = ["draft_reach", "curve_clients"]
    app.command()(binding.command(serve, defaults={"target": default_pair.TARGET}, without=of_others))
    app.command()(binding.command(spark, without=["curve_clients", "invite", *ModelOptions.DRAFT_ONLY]))
    verifier_only = ["curve_server_key", "access_log", *ModelOptions.TARGET_ONLY, *Ranks.SPARK_ONLY]
    app.command()(binding.command(worker, defaults={"slots": WORKER_SLOTS}, without=verifier_only))


def _is_given(context: typer.Context, parameter: str) -> bool:
    source = context.get_parameter_source(parameter)
    return source is not None and source.name != "DEFAULT"


def _as_given(context: typer.Context, machine: ModelOptions, model: str | None) -> ModelOptions:
    """The bare name of a model wins over a file's `target`, as every word on the command line does."""
    machine = llama_options.of_server(machine, _is_given(context, "device"), is_worker=context.info_name == "worker")
    if machine.kv_cache_dtype == "auto" and any(_is_given(context, name) for name in _CACHE_TYPES):
        machine = replace(machine, kv_cache_dtype="f16")
    if model is None:
        return machine
    source = context.get_parameter_source("target")
    if source is not None and source.name == "COMMANDLINE":
        raise typer.BadParameter(f"{model!r} names the target too: give one of them", param_hint="--target")
    return replace(machine, target=model)


def _with_open_slots(context: typer.Context, machine: ModelOptions) -> ModelOptions:
    return machine if _is_given(context, "slots") else replace(machine, slots=0)


def serve(
    context: typer.Context,
    machine: ModelOptions,
    http: Http,
    decoding: Decoding,
    shorthands: Shorthands,
    drafting: Drafting,
    remembering: Remembering,
    joining: Joining,
    link: Link,
    ranks: Ranks,
    logs: Logs,
    model: Model = None,
    workers: Workers = 1,
    restart_worker: Annotated[bool, typer.Option(help="Start a worker again when it dies.")] = True,
    worker: Addresses = None,
) -> None:
    """Serve a model over an OpenAI-compatible API, with its drafter on this machine or on another.

    If you name no model, the default one is served with `--quantization int8` on a CPU. A machine that has joined, or
    a --worker, drafts unless that measures clearly slower, and the server then ends its own drafter.
    """
    decoding = replace(decoding, speculative=shorthands.added_to(decoding.speculative))
    with_defaults = partial(default_pair.choose, speculative=decoding.speculative, is_given=partial(_is_given, context))
    place = placement.place(ranks)
    machine = _as_given(context, machine, model)
    logs.start(place.name("spark"))
    if place.rank:
        groups.follow_spark(place, with_defaults(machine, http)[0], link.secret_file)
        return
    security = link_keys.link_security(link)
    endpoint = endpoints.open_endpoint(http)
    host = context.with_resource(inviting.hosting(joining, (offer := offering.Offer()).services))
    if not (workers or worker or host):
        raise typer.BadParameter("0 leaves the drafts to others: add --invite or a --worker", param_hint="--workers")
    endpoint = replace(endpoint, last_lines=partial(inviting.invitation_lines, host))
    machine, http = with_defaults(machine, http)  # may download, so after the port is known to be free
    endpoint = replace(endpoint, http=http)
    all_threads = cores.choose(machine.threads).threads  # ranks share the cores, and all wait while the worker drafts
    machine = roles.prepare(place.share_of(machine))
    endpoints.check_sampling_options(http.generation_config, http.override_generation_config)
    machine, target = borrowing.describe(_with_open_slots(context, machine), place, host, joining)
    start = partial(roles.start, workers=workers, has_workers=bool(worker) or None, has_others=bool(worker or host))
    machine, pair = start(machine, target, decoding.speculative, place, shortlist=drafting.draft_shortlist)
    roles.mention_gpu(machine, pair.engine)
    run = partial(endpoints.serve_endpoint, defaults=_defaults(pair, http), tls=security.tls)
    if not decoding.adaptive_depth and drafting.stop_below is None:
        drafting = replace(drafting, stop_below=0.0)
    context.with_resource(offer.made_to(host, pair, machine, drafting, remembering))
    own = partial(roles.local_workers, restart=restart_worker, scheme=QUICKEST_SCHEME, remembering=remembering)
    with own(replace(machine, threads=all_threads), pair, workers, drafting) as started:
        roles.announce_loading(machine, pair.engine)
        given: dict[str, Any] = {"security": security, "copy": drafting.copy, "chat_template": endpoint.chat_template}
        load = partial(roles.load_spark, machine, decoding, link, pair, **given, **asdict(remembering))
        inside = partial(roles.own_worker, machine, pair, drafting, remembering)
        with_drafters = _with_drafters(load, started, inside, _addresses(worker, pair), host)
        groups.serve(place, machine, pair.engine, link.secret_file, endpoint, with_drafters, run)


def _with_drafters(
    load: Callable[..., Spark],
    started: list[LocalWorker],
    inside: Callable[[], object],
    addresses: list[str],
    host: Host | None,
) -> Callable[..., Spark]:
    starting = list(started)
    own = OwnWorkers(started) if started else None
    joined = None
    if host is not None:
        from dspark.app.joining.drafting_guests import DraftingGuests

        joined = DraftingGuests(host)

    def load_and_wait(**others: Any) -> Spark:
        spark = load(worker=addresses, own=own or inside(), joined=joined, **others)
        while starting:  # a group that restarts does not wait for workers again
            starting.pop().wait_ready()
        return spark

    return load_and_wait


def _addresses(worker: list[str] | None, pair: Pair, *, has_file: bool = False) -> list[str]:
    if (worker or has_file) and pair.speculative.copies_only:
        console.say("warning: copies need no drafter, so the workers are not asked")
    return list(map(completed, worker or ()))


def spark(
    context: typer.Context,
    machine: ModelOptions,
    http: Http,
    decoding: Decoding,
    shorthands: Shorthands,
    remembering: Remembering,
    link: Link,
    joining: Joining,
    ranks: Ranks,
    logs: Logs,
    model: Model = None,
    worker: Addresses = None,
    workers_file: Annotated[
        Path | None,
        typer.Option(
            help="A file with one worker on each line, as ADDRESS [DRAFTER_DIRECTORY]; '#' begins a comment. It is "
            "read once a second: the worker of a new line joins, and that of a deleted line is drained."
        ),
    ] = None,
    copy: common.Copy = True,
) -> None:
    """Run the verifier: serve a model whose drafts come from workers elsewhere (`dspark worker`).

    Name the workers with --worker, or in a file that you may edit while this runs. Requests are shared out among them.
    When a worker dies, its requests go on with another one, or without drafts until there is one.
    """
    decoding = replace(decoding, speculative=shorthands.added_to(decoding.speculative))
    place = placement.place(ranks)
    machine = _as_given(context, machine, model)
    logs.start(place.name("spark"))
    if place.rank:
        groups.follow_spark(place, machine, link.secret_file)
        return
    machine = roles.prepare(place.share_of(machine))
    has_workers = bool(worker or workers_file)
    target = None if has_workers else roles.describe(machine, place)
    if (worker and workers_file) or (target and _needs_worker(target, decoding)):
        remedy = "give the drafter's address (repeat it for several), or a --workers-file FILE, and not both"
        raise typer.BadParameter(remedy, param_hint="--worker")
    security = link_keys.link_security(link)
    endpoint = endpoints.open_endpoint(http)
    endpoints.check_sampling_options(http.generation_config, http.override_generation_config)
    machine = _with_open_slots(context, machine)
    host = context.with_resource(borrowing.hosting(joining, link.secret_file))
    if host or not target:
        machine, target = borrowing.describe(machine, place, host, joining)
    machine, pair = roles.start(machine, target, decoding.speculative, place, has_workers=has_workers)
    roles.mention_gpu(machine, pair.engine)
    defaults = _defaults(pair, http)
    addresses = _addresses(worker, pair, has_file=bool(workers_file))
    roles.announce_loading(machine, pair.engine)
    sources = {"worker": addresses, "workers_file": workers_file, "copy": copy, "chat_template": endpoint.chat_template}
    load = partial(roles.load_spark, machine, decoding, link, pair, security=security, **sources, **asdict(remembering))
    run = partial(endpoints.serve_endpoint, defaults=defaults, tls=security.tls)
    groups.serve(place, machine, pair.engine, link.secret_file, endpoint, load, run)


def _defaults(pair: Pair, http: Http) -> SamplingDefaults:
    on_disk = pair.target.located.on_disk
    ignored = endpoints.ignored_by_tokenizer(pair.outline)
    return endpoints.sampling_defaults(on_disk, http.generation_config, http.override_generation_config, ignored)


def _needs_worker(target: Described, decoding: Decoding) -> bool:
    from dspark.startup.drafter_choice import needs_worker
    from dspark.startup.speculative import parse

    return needs_worker(parse(decoding.speculative), target.located.name, target.outline)


def worker(
    context: typer.Context,
    machine: ModelOptions,
    drafting: Drafting,
    remembering: Remembering,
    link: Link,
    ranks: Ranks,
    logs: Logs,
    http: WorkerHttp,
    model: Model = None,
    drafter: Annotated[
        Path | None,
        typer.Option(
            help="A DSpark or DFlash checkpoint, a drafter's GGUF, a small model with any tokenizer, or mtp:MODEL for "
            "a model's MTP head. By default dspark chooses."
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
) -> None:
    """Run a drafter for one or more verifiers (`dspark serve --worker`, or `dspark spark`).

    Give it the same --target as the verifiers.
    """
    place = placement.place(ranks)
    logs.start(place.name("worker"))
    machine = roles.prepare(place.share_of(_as_given(context, machine, model)))
    if parent_pid is None and not place.rank:
        roles.mention_gpu(machine)
    wire = Link() if place.rank else link  # a peer's host need not have the leader's keys
    settings = roles.worker_settings(machine, drafting, wire, http, drafter, completed(listen), parent_pid, remembering)
    turns = None if draft_turns is None else tuple(json.loads(draft_turns))
    groups.draft(place, machine, link.secret_file, replace(settings, draft_turns=turns))
