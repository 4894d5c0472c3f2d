"""Implements `dspark serve`, `dspark spark` and `dspark worker`.

`spark` runs only the verifier, `worker` only the worker, and `serve` both. `binding.command` turns each field of a
dataclass parameter into an option, except the fields in `without`. A process's `place` is its rank under tensor or
pipeline parallelism.
"""

import json
from contextlib import suppress
from copy import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from dspark.app.options import binding, conflicts
from dspark.app.roles import choice, single
from dspark.app.roles.request import (
    ModelName,
    ServeOptions,
    WorkerAddresses,
    WorkersFile,
    find_place,
    read_model_options,
    read_request,
)
from dspark.app.serving import (
    default_pair,
    endpoints,
    groups,
    link_keys,
    model_setup,
    placement,
    process_setup,
    unused_gpu,
    worker_setup,
)
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.models.config import EmbeddingModelError
from dspark.models.files import kept_files
from dspark.process.children.link import end_with_parent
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
    WorkerHttp,
    common,
)
from dspark.startup.settings.verifier import VerifierOptions
from dspark.startup.worker_origin import WorkerOrigin
from dspark_proto.transports.endpoint import completed

if TYPE_CHECKING:
    from dspark.startup.described_target import DescribedTarget


def register(app: typer.Typer) -> None:
    worker_only = ["draft_reach", "curve_clients"]
    app.command()(binding.command(serve, defaults={"target": default_pair.TARGET}, without=worker_only))
    not_for_spark = ["curve_clients", "invite", "compute", "headless", *ModelOptions.DRAFT_ONLY]
    app.command()(binding.command(spark, without=not_for_spark))
    verifier_only = [
        "curve_server_key",
        "access_log",
        "headless",
        *ModelOptions.TARGET_ONLY,
        *ParallelismOptions.SPARK_ONLY,
    ]
    app.command()(binding.command(worker, without=verifier_only))


def serve(context: typer.Context, options: ServeOptions) -> None:
    """Serve a model over an OpenAI-compatible API, with its drafter on this machine or on another.

    If you name no model, the default one is served with `--quantization int8` on a CPU. A paired machine, or a
    --worker, takes over the drafting unless it measures clearly slower, and the local drafter is then stopped.
    """
    choice.run(read_request(context, options))


def spark(
    context: typer.Context,
    parsed: ModelOptions,
    http: HttpOptions,
    decoding: DecodingOptions,
    shorthands: SpeculativeShorthands,
    remembering: AnswerMemoryOptions,
    link: LinkOptions,
    joining: JoiningOptions,
    ranks: ParallelismOptions,
    logs: LogOptions,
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
    link_keys.check_ranks_have_secret(place, link)
    model_options = read_model_options(context, parsed, model)
    logs.start(place.name("spark"))
    progress.set_deadline(http.progress_deadline_s)
    conflicts.check(context.params)
    context.with_resource(kept_files.keeping())
    if place.rank > 0:
        groups.follow_verifier(place, model_options, link)
        return

    rank_options = place.options_for_rank(model_options)
    process_setup.prepare(rank_options)
    has_workers = bool(worker or workers_file)
    target = None
    if not has_workers:
        with suppress(EmbeddingModelError):  # such a model needs no worker, and is served below
            target = model_setup.describe(rank_options, place)
    if target and _needs_worker(target, speculative):
        remedy = "give the drafter's address (repeat it for several), or a --workers-file FILE"
        raise typer.BadParameter(remedy, param_hint="--worker")
    security = link_keys.link_security(link)
    endpoint = replace(endpoints.open_endpoint(http), typed_target=model_options.target)
    endpoints.check_sampling_options(http.generation_config, http.override_generation_config)

    lenders = None
    if joining.lenders:
        from dspark.app.pairing import paired_machines

        lenders = context.with_resource(paired_machines.listen_with_secret(joining, link.secret_file))
    if lenders or target is None:
        try:
            rank_options, target = single.describe_target(rank_options, place, lenders)
        except EmbeddingModelError:
            from dspark.app.serving.embedding_server import EmbeddingServer

            # A --workers-file is no obstacle, since the launcher gives one to every group.
            unsupported_option = "--lenders" if lenders else "--worker" if worker else None
            EmbeddingServer(rank_options, place, unsupported_option).serve(endpoint)
            return
    unused_gpu.print_remark(rank_options, target.engine)
    worker_origin = WorkerOrigin.USER if has_workers else WorkerOrigin.NONE
    resolved_model = model_setup.resolve(rank_options, target, speculative, place, worker_origin=worker_origin)
    options = VerifierOptions(
        decoding=replace(decoding, speculative=speculative),
        drafting=DraftingOptions(copy=copy),
        remembering=remembering,
        link=link,
        security=security,
        worker_addresses=[completed(address) for address in worker or ()],
        workers_file=workers_file,
        tp_sampler=ranks.tp_sampler,
        chat_template=endpoint.chat_template,
    )
    verifier = VerifierRunner(resolved_model, options, single.read_sampling_defaults(resolved_model, http))
    single.run_verifier(verifier, place, endpoint)


def worker(
    context: typer.Context,
    parsed: ModelOptions,
    drafting: DraftingOptions,
    remembering: AnswerMemoryOptions,
    link: LinkOptions,
    ranks: ParallelismOptions,
    logs: LogOptions,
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
) -> None:
    """Run a drafter for one or more verifiers (`dspark serve --worker`, or `dspark spark`).

    Give it the same --target as the verifiers. If you name none and `embedded` is not installed, it drafts for the
    default model of `dspark serve`.
    """
    from dspark.hub import hub

    place = find_place(ranks, parent_pid)
    link_keys.check_ranks_have_secret(place, link)
    logs.start(place.name("worker"))
    if parent_pid is not None:
        end_with_parent(parent_pid)
    options = place.options_for_rank(read_model_options(context, parsed, model, is_worker=True))
    if model is None and not binding.is_given(context, "target"):
        options = default_pair.choose_for_worker(options)
    process_setup.prepare(options)
    if parent_pid is None and place.rank == 0:
        unused_gpu.print_remark(options)
    # Only rank 0 talks to verifiers, so only its host needs the keys.
    rank_link = link if place.rank == 0 else LinkOptions()
    drafter_path = Path(hub.canonical_name(drafter)) if drafter else None  # first, or `Path` would break `https://`
    settings = worker_setup.worker_settings(
        options, drafting, rank_link, http, drafter_path, completed(listen), parent_pid, remembering
    )
    if draft_turns is not None:
        settings = replace(settings, draft_turns=tuple(json.loads(draft_turns)))
    if draft_quantization is not None:
        engine_options = replace(settings.engine_options, draft_quantization=draft_quantization)
        settings = replace(settings, engine_options=engine_options)
    groups.run_worker(place, link, settings)


def _needs_worker(target: DescribedTarget, speculative: str) -> bool:
    from dspark.startup.drafter_choice import needs_worker
    from dspark.startup.speculative import parse

    return needs_worker(parse(speculative), target.located.name, target.outline)
