"""Configures and starts drafter workers: as child processes, inside the verifier's process, or as this process.

A `ModelPair` is a target with its drafter. With *work-ahead*, a worker drafts the next round while the target is still
verifying. `remembering` holds the options for drafting from earlier answers.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import replace
from pathlib import Path
from typing import TYPE_CHECKING

from dspark.app import interrupts
from dspark.app.console import say
from dspark.app.instances import head_start
from dspark.app.options import binding, llama_options
from dspark.app.serving import connect_hint, link_keys, local_worker, pinned_names, process_setup
from dspark.process.children import link as parent_link
from dspark.process.hardware.device_health import check_device
from dspark.process.output import logs
from dspark.startup.settings import (
    AnswerMemoryOptions,
    DraftingOptions,
    LinkOptions,
    ModelOptions,
    WorkAhead,
    WorkerHttp,
)
from dspark_proto.transports.inproc import IN_PROCESS

if TYPE_CHECKING:
    from dspark.app.serving.model_setup import ResolvedModel
    from dspark.startup.pair import ModelPair
    from dspark.startup.speculative import ResolvedDrafter
    from dspark_workers.in_process import InProcessWorker
    from dspark_workers.server import WorkerSettings


@contextmanager
def local_workers(
    options: ModelOptions,
    pair: ModelPair,
    count: int,
    drafting: DraftingOptions | None = None,
    *,
    restart: bool,
    log: Callable[[str], None] = say,
    scheme: str = "plain+tcp",
    with_secret: bool = False,
    remembering: AnswerMemoryOptions | None = None,
    drains: bool = True,
) -> Iterator[list[local_worker.LocalWorker]]:
    """Run `count` worker processes for the duration of the block, or none if the pair needs no such process.

    The `scheme` of their links is TCP by default, so that a benchmark can put a relay in between. Without `drains`,
    workers that have no answers to save are killed at the end, which is half a second quicker.
    """
    check_device(options.device)
    if pair.drafter is None or count == 0 or not pair.drafts_locally or pair.in_process or pair.drafts_in_round:
        if not pair.speculative.enabled:
            log("speculation is off (num_speculative_tokens 0): no drafter is loaded")
        elif pair.speculative.is_prompt_lookup:
            log("prompt lookup needs no drafter: no worker is started")
        head_start.cancel()
        yield []
        return

    if pair.is_named:  # the user named it; if dspark chose it, a failure is only a warning
        check_loadable(pair.drafter, options)
    drafting = drafting_for(pair, drafting or DraftingOptions())
    # This machine idles while other machines compute their layers, so the drafter can use that time for free.
    has_remote_layers = bool(options.rpc)
    if has_remote_layers and drafting.work_ahead is WorkAhead.AUTO:
        drafting = replace(drafting, work_ahead=WorkAhead.ON)
    arguments = binding.arguments(
        llama_options.for_local_worker(options),
        drafting,
        remembering or AnswerMemoryOptions(),
        without=ModelOptions.TARGET_ONLY + ModelOptions.DRAFT_ONLY,
    )
    arguments += ["--drafter", pinned_names.of_drafter(pair.drafter), *logs.child_arguments()]

    names = ["worker"] if count == 1 else [f"worker {number}" for number in range(1, count + 1)]
    workers = [
        local_worker.LocalWorker(
            arguments,
            restart=restart,
            log=log,
            name=name,
            scheme=scheme,
            low_priority=has_remote_layers,
            with_secret=with_secret,
        )
        for name in names
    ]
    if count > 1:
        log(f"starting the drafter workers, {count} processes")
    try:
        for worker in workers:
            worker.start()
        yield workers
    finally:
        with interrupts.ignored():
            saves_answers = bool(remembering and remembering.answers_folder)
            local_worker.stop_all(workers, drains=drains or saves_answers)


def check_loadable(drafter: ResolvedDrafter, options: ModelOptions) -> None:
    """Raise ModelConfigError for a drafter that a worker could not load, before any process is started."""
    from dspark.drafters.draft_model import ModelSpec
    from dspark.drafters.on_llama_cpp.kind import GraphSpec
    from dspark.drafters.register import kind_of

    if isinstance(drafter.config, ModelSpec):
        drafter.config.engine(process_setup.draft_engine_options(options))
    elif not isinstance(drafter.config, GraphSpec):
        kind_of(drafter.directory.as_posix()).sizes(drafter.directory)


def drafting_for(pair: ModelPair, drafting: DraftingOptions) -> DraftingOptions:
    """Return the options with the draft context window and the block size that this verifier expects of a worker."""
    drafting = replace(drafting, draft_reach=pair.speculative.draft_reach)
    drafter = pair.drafter
    # A drafter that computes all drafts in one pass needs a block as long as the requested depth.
    if drafter and not drafter.is_autoregressive and drafter.depth > drafter.config.default_depth:
        return replace(drafting, draft_block_size=drafting.draft_block_size or drafter.depth)
    return drafting


def in_process_worker(
    model: ResolvedModel, drafting: DraftingOptions, remembering: AnswerMemoryOptions
) -> InProcessWorker | None:
    """Return a worker for a drafter that runs in the target's process, or None for any other drafter.

    It is loaded with the target, so every load of the target needs a new one.
    """
    drafter_spec = model.pair.in_process
    if drafter_spec is None:
        return None
    from dspark_workers.in_process import ColocatedWorker

    say(f"llama.cpp computes the {drafter_spec.graph.drafter_type.value} beside the target, in this process")
    options = llama_options.for_local_worker(model.child_options)
    settings = worker_settings(
        options, drafting, LinkOptions(), WorkerHttp(), drafter_spec.location, IN_PROCESS, None, remembering
    )
    return ColocatedWorker(settings, model.pair.outline, replace(drafter_spec, location=drafter_spec.pinned_location))


def worker_settings(
    options: ModelOptions,
    drafting: DraftingOptions,
    link: LinkOptions,
    http: WorkerHttp,
    drafter: Path | None,
    listen: str,
    parent_pid: int | None,
    remembering: AnswerMemoryOptions | None = None,
) -> WorkerSettings:
    """Return the settings of a worker. Raises UserError for keys or a device that cannot be used.

    `listen` is the address at which it listens. With `parent_pid`, it is a child of that server.
    """
    security = link_keys.link_security(link)
    check_device(options.device)
    from dspark.hub import hub
    from dspark_workers.server import WorkerSettings

    return WorkerSettings(
        endpoint=listen,
        model=replace(options, target=hub.canonical_name(options.target)),
        engine_options=process_setup.engine_options(options),
        drafter=drafter,
        drafting=drafting,
        remembering=remembering or AnswerMemoryOptions(),
        http=http,
        security=security,
        allow_v1=link.allow_v1,
        parent_pid=parent_pid,
    )


def serve_drafts(settings: WorkerSettings) -> None:
    """Run this process as a worker until SIGTERM."""
    from dspark_workers.server import serve

    def announce(endpoint: str) -> None:
        if parent_link.send(parent_link.ChildEvent.READY):
            return  # the parent reports that, and the worker's private address would mean nothing to a user
        say(f"{local_worker.READY_PREFIX}{endpoint}")
        for line in connect_hint.lines(settings, endpoint):
            print(logs.format_printed_line(line), flush=True)  # not wrapped: a command must be pasted as one line

    serve(settings, announce)
