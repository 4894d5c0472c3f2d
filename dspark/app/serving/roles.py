"""Start the roles: worker, Spark rank, or both on this machine.

Part of the composition root with `cli`: it imports a role only inside the function that runs it, after `prepare` has
set up the process.
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from dspark.app import interrupts
from dspark.app.console import say
from dspark.app.options import binding, llama_options
from dspark.app.options.settings import Decoding, Drafting, Link, ModelOptions, Remembering, WorkAhead, WorkerHttp
from dspark.app.serving import connect_hint, cores, link_keys, local_worker
from dspark.errors import UserError
from dspark.models.engines import register
from dspark.models.engines.engine import PACKED, ModelEngine, Options
from dspark.native import step_library
from dspark.process import logs, packages
from dspark.process.device_health import check_device
from dspark.startup.capacity import VERIFIER_SLOTS
from dspark_proto.transports.inproc import IN_PROCESS

if TYPE_CHECKING:
    from dspark.app.serving.placement import Place
    from dspark.startup.pair import Described, Pair
    from dspark.startup.plan import Wishes
    from dspark.startup.speculative import ResolvedDrafter
    from dspark_spark.build import Spark
    from dspark_workers.in_process import InProcessWorker
    from dspark_workers.server import WorkerSettings


def prepare_machine(
    target: str,
    device: str,
    dtype: str,
    threads: int | None,
    slots: int,
    max_context: int,
    quantization: str = "none",
) -> ModelOptions:
    """`prepare` for commands that offer only some of a machine's options. They time repeated prompts: no cache."""
    machine = ModelOptions(
        target, device, dtype, threads, slots, max_context, quantization, enable_prefix_caching=False
    )
    return prepare(machine)


def prepare(machine: ModelOptions) -> ModelOptions:
    """Choose dtype and threads and set up this process for them. Before torch is imported."""
    chosen = cores.choose(machine.threads)
    cores.prepare(chosen)
    machine = replace(
        machine, dtype=cores.choose_dtype(machine.dtype, machine.device, machine.engine), threads=chosen.threads
    )
    register.candidates(binding.fill(Options, machine))  # options that exclude each other show before any download
    if machine.device == "cpu" and (reason := step_library.why_slow()):
        logging.getLogger(__name__).warning(reason)
    return machine


def describe(machine: ModelOptions, place: Place | None = None) -> Described:
    """The first two `steps` of start-up, for the target of a prepared machine. Raises UserError, as all of them do."""
    from dspark.startup import steps
    from dspark.targets.source import locate

    options = binding.fill(Options, machine, ranks=place.size if place else 1, role="verifier")
    if machine.prefix_cache_dir is not None and (options.ranks > 1 or not machine.enable_prefix_caching):
        other = "--tensor-parallel-size above 1" if options.ranks > 1 else "--no-enable-prefix-caching"
        raise UserError(f"--prefix-cache-dir does not work with {other}: leave one of them out")
    target = steps.describe(locate(machine.target, machine.digest_whole_files), options)
    if target.engine.name == "torch":  # now, and not after the download
        why = target.engine.passed_over or f"--engine {machine.engine}, --device {machine.device}, {machine.dtype}"
        packages.need_torch(f"{machine.target} ({why})")
    return target


def start(
    machine: ModelOptions,
    target: Described,
    speculative: str,
    place: Place | None = None,
    *,
    workers: int = 0,
    has_workers: bool | None = None,
    has_others: bool = False,
    shortlist: int | None = None,
) -> tuple[ModelOptions, Pair]:
    """Choose, fit and download. workers: how many will run the drafter on the same device, with the same context.

    has_others: other machines can draft, where those have no room. shortlist: theirs, which llama.cpp could not heed.
    """
    from dspark.startup import steps
    from dspark.startup.speculative import parse

    pair = steps.choose(target, parse(speculative), say, has_workers=has_workers, local=workers * (shortlist is None))
    machine, pair = fit(machine, replace(pair, has_others=has_others), place, workers)
    return machine, steps.download(pair, say)


def fit(machine: ModelOptions, pair: Pair, place: Place | None = None, workers: int = 0) -> tuple[ModelOptions, Pair]:
    """`steps.fit` by a machine's options, and the machine with what the plan has chosen."""
    from dspark.startup import steps

    pair = steps.fit(pair, wishes_of(machine), say, worker_options(machine), workers, _memories(machine, place))
    plan = pair.plan
    assert plan is not None
    return replace(
        machine,
        slots=plan.slots,
        max_context=plan.context.tokens,
        kv_cache_tokens=plan.pool,
        kv_cache_dtype=pair.engine.options.kv_cache_dtype,
        prefix_cache_gib=plan.saved_gib,
        n_gpu_layers_draft=machine.n_gpu_layers_draft if plan.draft_layers is None else plan.draft_layers,
    ), pair


def wishes_of(machine: ModelOptions) -> Wishes:
    from dspark.startup.plan import Wishes

    return Wishes(
        slots=machine.slots or VERIFIER_SLOTS,
        slots_may_go=not machine.slots,
        context=machine.max_context,
        kv_cache_tokens=machine.kv_cache_tokens,
        caches_prefixes=machine.enable_prefix_caching,
        saved_gib=machine.prefix_cache_gib,
        cache_may_narrow=machine.kv_cache_dtype == "auto" and not machine.max_context,
    )


def worker_options(machine: ModelOptions) -> Options:
    return binding.fill(Options, llama_options.of_local_worker(machine))


def _memories(machine: ModelOptions, place: Place | None) -> int:
    return place.memories(machine.device) if place else 1


def open_engine(machine: ModelOptions, place: Place | None = None) -> ModelEngine:
    """Start-up without a drafter and a plan, for a rank above 0."""
    from dspark.startup import steps

    steps.admit(target := describe(machine, place), _memories(machine, place))
    return steps.download_target(target).engine


def open_pair(
    machine: ModelOptions, speculative: str, log: Callable[[str], None] = say, *, has_workers: bool | None = None
) -> Pair:
    """Start-up without a plan, for checks and benchmarks that give the context themselves."""
    from dspark.startup import steps
    from dspark.startup.speculative import parse

    wanted = parse(speculative)
    steps.admit(target := describe(machine))
    return steps.download(steps.choose(target, wanted, log, has_workers=has_workers), log)


def announce_loading(machine: ModelOptions, engine: ModelEngine) -> None:
    """Say what will compute the target, and how."""
    where = engine.options.device
    if engine.gpus and (offload := engine.footprint().offload):
        every = len(offload.parts) - 1
        names = " and ".join(gpu.name for gpu in offload.gpus)
        where = f"{every if offload.layers is None else offload.layers} of {every} layers on {names}"
    how = f"--engine {engine.name}, {engine.dtype}, {where}, {machine.threads} threads"
    how += "" if machine.quantization == "none" else f", --quantization {machine.quantization}"
    say(f"loading the target {machine.target!r} ({how})")
    if machine.enable_prefix_caching and not engine.description.copies_prefixes:
        say(f"no prefix is cached, since the engine {engine.name} cannot copy one of this target")
    elif machine.enable_prefix_caching and not engine.description.saves_prefixes:
        say(f"prefixes are cached in the slots only, since the engine {engine.name} cannot save one of this target")


def mention_gpu(machine: ModelOptions, engine: ModelEngine | None = None) -> None:
    """Say so if a role computes on the CPU beside a GPU. engine: the target's; a worker has none yet."""
    from dspark.app.serving.unused_gpu import remark

    if line := remark(machine, engine):
        say(line)


def resolve_drafter(target: str, speculative: str) -> ResolvedDrafter | None:
    """The drafter that a --speculative-config names, checked against the target; None where no worker is needed."""
    return open_pair(ModelOptions(target, dtype=PACKED), speculative, lambda line: None).drafter


@contextmanager
def one_local_worker(
    machine: ModelOptions, speculative: str, *, restart: bool, log: Callable[[str], None] = say, copy: bool = True
) -> Iterator[local_worker.LocalWorker | None]:
    """A worker process for the block's duration; None when speculation is off."""
    pair = open_pair(machine, speculative, log)
    with local_workers(machine, pair, 1, Drafting(copy=copy), restart=restart, log=log) as workers:
        yield workers[0] if workers else None


@contextmanager
def local_workers(
    machine: ModelOptions,
    pair: Pair,
    count: int,
    drafting: Drafting | None = None,
    *,
    restart: bool,
    log: Callable[[str], None] = say,
    scheme: str = "plain+tcp",
    remembering: Remembering | None = None,
) -> Iterator[list[local_worker.LocalWorker]]:
    """`count` worker processes for the block's duration; none without a drafter, or with one for `own_worker`.

    scheme: TCP by default, so that a benchmark can put a relay in between.
    """
    from dspark.drafters.draft_model import ModelSpec
    from dspark.drafters.on_llama_cpp.kind import GraphSpec
    from dspark.drafters.register import kind_of

    check_device(machine.device)
    if (resolved := pair.drafter) is None or not (count and pair.drafts_here) or pair.in_process:
        if not pair.speculative.enabled:
            log("speculation is off (num_speculative_tokens 0): no drafter is loaded")
        elif pair.speculative.copies_only:
            log("copies need no drafter: no worker is started")
        yield []
        return
    # Both raise for a drafter that no worker of ours can load.
    if isinstance(resolved.config, ModelSpec):
        resolved.config.engine(worker_options(machine))
    elif not isinstance(resolved.config, GraphSpec):
        kind_of(str(resolved.directory)).sizes(resolved.directory)
    drafting = drafting_for(pair, drafting or Drafting())
    # This machine idles while other machines compute their layers, and the drafter can have that time for nothing.
    if (is_spread := bool(machine.rpc)) and drafting.work_ahead is WorkAhead.AUTO:
        drafting = replace(drafting, work_ahead=WorkAhead.ON)
    own = llama_options.of_local_worker(machine)
    arguments = binding.arguments(
        own, drafting, remembering or Remembering(), without=ModelOptions.TARGET_ONLY + ModelOptions.DRAFT_ONLY
    )
    arguments += ["--drafter", str(resolved.directory), *logs.child_arguments()]
    names = ["worker"] if count == 1 else [f"worker {number}" for number in range(1, count + 1)]
    workers = [
        local_worker.LocalWorker(arguments, restart=restart, log=log, name=name, scheme=scheme, gives_way=is_spread)
        for name in names
    ]
    log("starting the drafter worker" + (" in its own process" if count == 1 else f"s, {count} processes"))
    try:
        for worker in workers:
            worker.start()
        yield workers
    finally:
        with interrupts.ignored():
            local_worker.stop_all(workers)


def drafting_for(pair: Pair, drafting: Drafting) -> Drafting:
    """With the reach and the block that a worker needs for this verifier."""
    drafting = replace(drafting, draft_reach=pair.speculative.draft_reach)
    resolved = pair.drafter
    if resolved and not resolved.in_passes and resolved.depth > resolved.config.usual_depth:
        return replace(drafting, draft_block_size=drafting.draft_block_size or resolved.depth)
    return drafting


def own_worker(
    machine: ModelOptions, pair: Pair, drafting: Drafting, remembering: Remembering
) -> InProcessWorker | None:
    """For a drafter that runs in the target's process. It belongs to one `load_spark`, which loads it."""
    if (spec := pair.in_process) is None:
        return None
    from dspark_workers.in_process import InProcessWorker

    say(f"llama.cpp computes the {spec.graph.form.value} beside the target, in this process")
    own = llama_options.of_local_worker(machine)
    settings = worker_settings(own, drafting, Link(), WorkerHttp(), spec.location, IN_PROCESS, None, remembering)
    return InProcessWorker(settings, pair.outline, spec)


def worker_settings(
    machine: ModelOptions,
    drafting: Drafting,
    link: Link,
    http: WorkerHttp,
    drafter: Path | None,
    listen: str,
    parent_pid: int | None,
    remembering: Remembering | None = None,
) -> WorkerSettings:
    """Raises UserError for keys or a device that cannot be used."""
    security = link_keys.link_security(link)
    check_device(machine.device)
    from dspark_workers.server import WorkerSettings

    return binding.fill(
        WorkerSettings,
        machine,
        drafting,
        remembering or Remembering(),
        link,
        http,
        endpoint=listen,
        drafter=drafter,
        length=machine.max_context,
        security=security,
        parent_pid=parent_pid,
        engine_options=binding.fill(Options, machine),
    )


def run_worker(settings: WorkerSettings) -> None:
    """Serve drafts until SIGTERM."""
    from dspark_workers.server import serve

    def announce(endpoint: str) -> None:
        say(f"{local_worker.READY_PREFIX}{endpoint}")
        for line in connect_hint.lines(settings, endpoint):
            print(logs.printable(line), flush=True)  # not wrapped: a command must be pasted as one line

    serve(settings, announce)


def load_spark(
    machine: ModelOptions, decoding: Decoding, link: Link | None = None, pair: Pair | None = None, **others: object
) -> Spark:
    """Load the target and connect the workers (each comes up by itself once it answers).

    pair: where the caller has opened it. others: further fields of `SparkSettings`, such as `worker` or `workers_file`.
    """
    from dspark_spark.build import OwnDrafterError, SparkSettings, build
    from dspark_spark.engine.engine import EngineSettings

    check_device(machine.device)
    has_workers = bool(others.get("worker") or others.get("workers_file"))
    pair = pair or open_pair(machine, decoding.speculative, lambda line: None, has_workers=has_workers)
    if not machine.max_context:
        machine, pair = fit(machine, pair)
    others["engine"] = binding.fill(EngineSettings, machine, decoding, request_groups=decoding.request_groups.number)
    settings = binding.fill(SparkSettings, machine, decoding, link or Link(), **others)
    try:
        return build(pair, settings)
    except OwnDrafterError as error:  # the plan only guesses what the buffers of its passes take
        if pair.is_named or not pair.in_process:
            raise
        reason = f"the {pair.in_process.graph.form.value} does not load beside the target ({error})"
    for _ in range(3):  # contexts keep their model until they are finalised
        gc.collect()
    options = pair.engine.options
    pair.engine.options = replace(options, with_head=False)
    try:
        if settings.workers or settings.joined:
            say(f"warning: only other machines will draft, because {reason}")
            return build(pair, replace(settings, own=None))
        return build(pair.with_copies(reason, say), replace(settings, own=None))
    finally:
        pair.engine.options = options  # for a load after a lost RPC server


def build_spark(
    machine: ModelOptions, speculative: str, worker: str | Sequence[str] | None, deadline_ms: int, **others: object
) -> Spark:
    """`load_spark` at a fixed depth, as proofs and benchmarks need it."""
    decoding = Decoding(speculative, deadline_ms, adaptive_depth=False)
    return load_spark(machine, decoding, Link(), None, worker=worker, **others)
