"""The draft worker's process (`dspark worker`): loads the drafter, listens for verifiers, and runs the drafting loop.

A drafter's *kind* is the module that loads it, and its *spec* is what its config says.

SIGTERM *drains* the worker: verifiers are told, and running steps are answered. A second SIGTERM ends it at once. The
loop sleeps in the socket, so an idle worker costs nothing.
"""

import logging
import secrets
import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from copy import replace
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from dspark import system
from dspark.drafters.answers.folder import AnswerFile, identify_target
from dspark.drafters.answers.memory import AnswerMemory
from dspark.drafters.draft_model import ModelSpec, takes_shortlist
from dspark.drafters.draft_window import MIN_DRAFT_WINDOW, window_of, with_draft_window
from dspark.drafters.kind import ColocatedTarget, DrafterKind, DrafterSpec, LoadSettings, drafts_in_passes
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.drafters.on_llama_cpp.kind import GraphSpec
from dspark.drafters.register import kind_of
from dspark.errors import HungError, UserError
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed.quantize import FIVE_BITS
from dspark.process.access import certificates
from dspark.process.access.refusals import ModelNames
from dspark.process.hardware import device_health
from dspark.process.health import progress
from dspark.process.memory import garbage
from dspark.process.output import logs
from dspark.startup import memory
from dspark.startup.capacity import WORKER_SLOTS
from dspark.startup.plan import MemoryPlan, make_plan
from dspark.startup.request import AUTO, given_or
from dspark.startup.settings import AnswerMemoryOptions, DraftingOptions, ModelOptions, WorkerHttp
from dspark.targets import token_table
from dspark.targets.checkpoint_line import in_line
from dspark.targets.outline import TargetOutline, open_outline
from dspark_proto import HelloParameters, LocalProtocolError, spoken_versions
from dspark_proto.auth import Authentication
from dspark_proto.limits import DEADLINE_MS_MAX, IN_FLIGHT_MIN
from dspark_proto.transports import Security, ServerTransport, TransportError, open_server
from dspark_proto.transports.dialer import is_unexpectedly_loopback
from dspark_proto.transports.endpoint import scheme_of
from dspark_proto.transports.inproc import IN_PROCESS
from dspark_workers import activity
from dspark_workers.draft_savings import gains_from_five_bits, gains_from_shortlist
from dspark_workers.health import WorkerHealth, serve_health
from dspark_workers.worker import Worker

if TYPE_CHECKING:
    from dspark.parallel.group import RankGroup

logger = logging.getLogger(__name__)

IDLE_POLL_MS = 200
DRAIN_MS = 3000
"""How long verifiers have to finish rounds and move their leases."""
IDLE_DRAIN_MS = 250
"""How long a draining worker without leases waits, so that its DRAIN message arrives and its exit looks orderly."""
MAX_SUPPORT = 256
"""The most entries in a sparse draft distribution."""
SPARE_TOKENS_PER_SLOT = 256
"""The KV cache tokens that each slot gets beyond the memory plan, because a verifier may be one step ahead."""
PORT_MAX = 65535

AtExit = Callable[[Callable[[], None]], object]
NO_SHORTLIST_MESSAGE = (
    "does not support a shortlist: leave it out. Only an MTP head that dspark computes itself, or a draft model on one "
    "rank with --engine packed, supports it"
)


class WorkerSettings(Struct, frozen=True, kw_only=True):
    """The settings of a worker, which are mostly the options of `dspark worker`."""

    endpoint: str
    model: ModelOptions
    """The target, and the sizes of the drafter's KV cache."""
    engine_options: ModelEngineOptions
    """The backend that computes the drafter, with its dtype and threads resolved."""
    drafter: Path | None
    drafting: DraftingOptions
    remembering: AnswerMemoryOptions
    http: WorkerHttp
    security: Security
    """The protection of the link. An address that other machines can reach needs a secret, CURVE keys or TLS files."""
    allow_v1: bool = False
    """Whether to serve verifiers of wire version 1 too, which take greedy drafts without distributions."""
    parent_pid: int | None = None
    """The process of `dspark serve` or `dspark join`, if that has started this worker."""
    draft_turns: tuple[str, ...] | None = None
    """The turn markers of a draft model's chat template. Only `dspark join` sets them."""
    group: RankGroup | None = None
    """The ranks of a sharded drafter."""

    @property
    def slots(self) -> int:
        return given_or(self.model.slots, WORKER_SLOTS)


def find_drafter(settings: WorkerSettings) -> tuple[TargetOutline, DrafterKind, DrafterSpec, LoadSettings]:
    """Return the target, the drafter and how to load it. Raises ModelConfigError if they are incompatible."""
    target = open_outline(settings.model.target, settings.model.digest_whole_files, partial_download=True)
    if settings.drafter is None:
        from dspark.startup.drafter_choice import default_drafter  # it imports pydantic, which a local worker can skip

        location = default_drafter(settings.model.target, "--drafter ORG/NAME", logger.info, outline=target)
    else:
        location = settings.drafter.as_posix()  # a name on the hub must keep its slash on Windows
    location = mtp.head_location(settings.model.target) if location == mtp.METHOD else location
    kind = kind_of(location)
    may_use_llama_cpp = kind is mtp and settings.drafting.draft_shortlist is None
    if may_use_llama_cpp and on_llama_cpp.should_run_mtp(location, settings.engine_options):
        kind = on_llama_cpp
    draft_reach = settings.drafting.draft_reach
    if 0 < (draft_reach or 0) < MIN_DRAFT_WINDOW:
        raise UserError(f"--draft-reach {draft_reach}: give at least {MIN_DRAFT_WINDOW}, or 0 for the whole text")
    spec = with_draft_window(kind.read(location, target.config), draft_reach)
    if isinstance(spec, GraphSpec):
        spec.check_runs_in_worker()
    loading = _make_load_settings(settings, spec)
    if settings.drafting.draft_shortlist is not None and not _supports_shortlist(kind, spec, loading):
        raise UserError(f"--draft-shortlist: {spec.location} {NO_SHORTLIST_MESSAGE}")
    return target, kind, spec, loading


def _supports_shortlist(kind: DrafterKind, spec: DrafterSpec, loading: LoadSettings) -> bool:
    return takes_shortlist(spec.engine(loading.options)) if isinstance(spec, ModelSpec) else kind is mtp


def _make_load_settings(settings: WorkerSettings, spec: DrafterSpec) -> LoadSettings:
    """Convert the worker's settings to the settings with which its drafter is loaded."""
    requested_context = given_or(settings.model.max_context, spec.max_context)
    max_context = min(requested_context, spec.max_context, spec.draft_window or spec.max_context)
    engine_options = settings.engine_options
    return LoadSettings(
        engine_options.device,
        engine_options.dtype,
        settings.slots,
        max_context,
        engine_options.threads,
        settings.drafting.copy,
        settings.group,
        settings.drafting.stop_below,
        _block_size(spec, settings.drafting.draft_block_size),
        work_ahead=settings.drafting.work_ahead == "on",
        engine=engine_options.engine,
        engine_options=engine_options,
        shortlist=settings.drafting.draft_shortlist,
        turns=settings.draft_turns,
        kv_cache_tokens=given_or(settings.model.kv_cache_tokens, None),
    )


def _block_size(spec: DrafterSpec, requested_size: int | None) -> int | None:
    """Validate and return the draft block size, or None for a drafter that drafts token by token."""
    if requested_size is None:
        return None if drafts_in_passes(spec) else spec.default_depth
    if drafts_in_passes(spec):
        drafter_description = "an MTP head" if spec.tap_width else "a draft model"
        if isinstance(spec, GraphSpec):
            drafter_description = f"llama.cpp's {spec.graph.drafter_type.value}"
        raise UserError(
            f"--draft-block-size {requested_size}: {spec.location} is {drafter_description}, which has no block: "
            "leave it out"
        )
    if not spec.default_depth <= requested_size <= spec.max_depth:
        sizes = " to ".join(map(str, sorted({spec.default_depth, spec.max_depth})))
        raise UserError(
            f"--draft-block-size {requested_size}: this drafter's blocks have {sizes} drafts: leave it out, and give "
            "the verifier num_speculative_tokens for fewer"
        )
    return requested_size


def plan_drafter(
    spec: DrafterSpec, loading: LoadSettings, *, chooses_context: bool, device_count: int = 1, total: bool = False
) -> MemoryPlan:
    """Plan the drafter's memory, or raise UserError. With `chooses_context`, the plan picks the context length."""
    footprint = spec.footprint(loading.options)
    min_pool_tokens = 1 if chooses_context else loading.max_context
    request = ModelOptions(
        slots=loading.slots,
        max_context=AUTO if chooses_context else loading.max_context,
        kv_cache_tokens=max(loading.kv_cache_tokens, min_pool_tokens) if loading.kv_cache_tokens else AUTO,
        prefix_cache_gib=0.0,
        n_cpu_moe=loading.options.n_cpu_moe,  # the planner chooses that only for a target
    )
    free = memory.memory_for([footprint], loading.device, device_count, total=total)
    return make_plan(footprint, free, request, padding_slots=1 if footprint.on_gpu else 0)


def follow(settings: WorkerSettings) -> None:
    """Run a further rank of a sharded worker until its first rank stops. Raises GroupBrokenError."""
    assert settings.group is not None
    with settings.group.following():  # the leader may be stopped while this rank loads
        target, kind, spec, loading = find_drafter(settings)
        spec.download()
        kind.follow(spec.location, target, loading)


def build(settings: WorkerSettings, at_exit: AtExit = lambda close: None) -> Worker:
    """Load the drafter and return its worker, or raise UserError. `at_exit` registers clean-up callbacks."""
    target, kind, spec, loading = find_drafter(settings)
    llama_cpp_option = replace(loading.options, role="draft model").needs_llama
    if llama_cpp_option and not isinstance(spec, ModelSpec | GraphSpec):
        logger.warning("%s has no effect: llama.cpp computes GGUFs only, and not %s", llama_cpp_option, spec.location)
    plan = plan_drafter(spec, loading, chooses_context=settings.model.max_context is AUTO)
    has_pool = plan.shape.is_pool_shared and spec.footprint(loading.options).has_kv_pool
    kv_cache_tokens = plan.shape.kv_cache_tokens + loading.slots * SPARE_TOKENS_PER_SLOT if has_pool else None
    context = plan.context
    loading = replace(loading, max_context=plan.shape.max_context, kv_cache_tokens=kv_cache_tokens)
    if plan.gpu_layers and plan.gpu_layers.is_planned:
        loading = replace(
            loading, engine_options=replace(loading.engine_options, n_gpu_layers=plan.gpu_layers.offloaded)
        )
    spec.download()
    if isinstance(spec, ModelSpec):
        loading = _choose_savings(settings, target, spec, loading)
    if settings.parent_pid is None:  # otherwise the parent has logged this
        context_description = str(context)
        if context.tokens == spec.draft_window:
            context_description = f"the draft context window is {spec.draft_window:,} tokens (--draft-reach)"
        logger.info(
            "drafting for the target %s; %s", target.name, context_description.replace("the model", "the drafter")
        )
    return _load_worker(settings, target, kind, spec, loading, at_exit)


def _choose_savings(
    settings: WorkerSettings, target: TargetOutline, spec: ModelSpec, loading: LoadSettings
) -> LoadSettings:
    """Return the settings with the shortlist and the precision that give the target the largest speedup."""
    engine = spec.engine(loading.options)
    if loading.shortlist is None and not gains_from_shortlist(engine, target):
        loading = replace(loading, shortlist=0)
    is_paired = settings.draft_turns is not None  # then the server that it has joined chooses the precision
    target_waits = settings.parent_pid is not None and not is_paired and not loading.work_ahead
    if target_waits and gains_from_five_bits(spec, engine, target):
        return replace(loading, engine_options=replace(loading.engine_options, draft_quantization=FIVE_BITS))
    return loading


def build_beside(
    settings: WorkerSettings, target: TargetOutline, spec: DrafterSpec, beside: ColocatedTarget, at_exit: AtExit
) -> Worker:
    """Build a worker inside a verifier's process, which has already planned the memory and downloaded the files."""
    if settings.drafting.draft_shortlist is not None:
        raise UserError(f"--draft-shortlist: {spec.location} {NO_SHORTLIST_MESSAGE}")
    loading = replace(_make_load_settings(settings, spec), colocated_target=beside)
    if loading.kv_cache_tokens:
        loading = replace(loading, kv_cache_tokens=loading.kv_cache_tokens + loading.slots * SPARE_TOKENS_PER_SLOT)
    return _load_worker(settings, target, on_llama_cpp, spec, loading, at_exit)


def _load_worker(
    settings: WorkerSettings,
    target: TargetOutline,
    kind: DrafterKind,
    spec: DrafterSpec,
    loading: LoadSettings,
    at_exit: AtExit,
) -> Worker:
    """Load the drafter, and return a worker with the handshake parameters that fit it."""
    line = settings.model.checkpoint_line
    compatibility = spec.compatibility(in_line(target, line), token_table.of_target(target).digest)
    parameters = HelloParameters(
        compatibility,
        epoch=secrets.randbits(64),
        max_slots=settings.slots,
        max_depth=loading.block_size or spec.max_depth,
        max_support=MAX_SUPPORT,
        max_in_flight=max(IN_FLIGHT_MIN, settings.slots),
        dense_rows=True,
        bare_tokens=True,
        # Offer the longest deadline, so that the verifier's applies. The handshake takes the minimum of both.
        step_deadline_ms=DEADLINE_MS_MAX,
        versions=spoken_versions(compatibility, drafter=True, allow_v1=settings.allow_v1),
        authentication=None if settings.endpoint == IN_PROCESS else _authentication(settings),
    )
    answers_folder = settings.remembering.answers_folder
    answers = AnswerMemory() if settings.remembering.remember_answers or answers_folder else None
    if answers_folder:
        at_exit(AnswerFile(answers_folder, "worker", identify_target(target, line), answers).close)
    worker = Worker(
        kind.load(spec.location, target, loading),
        parameters,
        slots=loading.slots,
        length=loading.max_context,
        window=window_of(spec, loading.max_context),
        pool=loading.kv_cache_tokens,
        ahead=settings.drafting.work_ahead.value,
        answers=answers,
    )
    worker.log.names = ModelNames(in_line(target, line).name, spec.location.as_posix())
    if settings.parent_pid is not None or loading.colocated_target:  # whoever started this worker reports these events
        worker.log.routine_level = logging.DEBUG
    return worker


def _authentication(settings: WorkerSettings) -> Authentication | None:
    try:
        scheme_of(settings.endpoint)
    except TransportError as error:
        raise UserError(f"--listen {error}") from None
    try:
        return settings.security.authentication(settings.endpoint)
    except TransportError as error:
        raise UserError(f"--secret-file: {error}") from None


def _pin_secret(security: Security) -> Security:
    """Keep the present secret until the worker restarts, because ZeroMQ cannot change the key of a listening socket."""
    try:
        return security.pinned()
    except TransportError as error:
        raise UserError(f"--secret-file: {error}") from None


def serve(settings: WorkerSettings, on_ready: Callable[[str], None]) -> None:
    """Run until SIGTERM or SIGINT. Raises DeviceFailedError."""
    settings = replace(settings, security=_pin_secret(settings.security))
    # Test the address before the model loads, so that a mistake shows early. The port is closed again, because an open
    # port tells others that the worker is ready.
    _listen(settings).close()

    def exit_if_restartable(error: HungError) -> None:
        if settings.parent_pid is not None:  # any other worker fails its /health, and leaves the rest to its supervisor
            logs.exit_at_once(str(error), error.EXIT_STATUS)

    health = WorkerHealth(settings.slots, exit_if_restartable)
    with (
        serve_health(health, settings.http),
        certificates.watch_expiry(settings.security.tls, health.alarms),
        device_health.probe_on_error(settings.engine_options.device),
        ExitStack() as files,
    ):
        worker = build(settings, files.callback)
        with garbage.freeze_existing_objects(), activity.show_activity(worker):
            _run(worker, settings, health, on_ready)


def _run(worker: Worker, settings: WorkerSettings, health: WorkerHealth, on_ready: Callable[[str], None]) -> None:
    stop = threading.Event()
    abort = threading.Event()

    def ask_to_stop(signal_number: int, _frame: object) -> None:
        if not system.is_duplicate_signal(signal_number):
            if stop.is_set():
                abort.set()
            stop.set()

    signal.signal(signal.SIGTERM, ask_to_stop)
    signal.signal(signal.SIGINT, ask_to_stop)
    server = _listen(settings)
    worker.attach_transport(server)
    health.worker = worker
    device = device_health.DeviceWatch(settings.engine_options.device)
    try:
        on_ready(server.endpoint)
        with health.watchdog.watching(progress.read_deadline_s()):
            while not stop.is_set():
                if settings.group is not None:
                    settings.group.check()
                run_step(worker, server, IDLE_POLL_MS)
                device.poll(worker.counters.rounds, worker.counters.failed_steps)
                health.watchdog.progress_count += 1
        health.is_draining = True
        if settings.group is not None:
            settings.group.heartbeats.draining = True
        _drain(worker, server, abort)
    finally:
        server.close()


def _listen(settings: WorkerSettings) -> ServerTransport:
    if (port := settings.endpoint.removeprefix("tcp://").removeprefix(":")).isdigit():
        raise UserError(f"--listen {port}: give 127.0.0.1:{port} for this machine alone, or 0.0.0.0:{port} for others")
    # ZeroMQ would take it modulo 65536, and listen where nobody expects it.
    if (port := settings.endpoint.rpartition(":")[2]).isdecimal() and int(port) > PORT_MAX:
        raise UserError(f"--listen {settings.endpoint}: give a port up to {PORT_MAX}")
    try:
        server = open_server(settings.endpoint, settings.security)
    except LocalProtocolError:
        remedy = "not a loopback address: give a --secret-file, --curve-* keys (tcp://) or --tls-* files (tls+tcp://)"
        raise UserError(f"--listen {settings.endpoint}: {remedy}") from None
    except TransportError as error:
        raise UserError(f"--listen {error}") from None
    if is_unexpectedly_loopback(settings.endpoint, server.endpoint):
        logger.warning(
            "--listen %s: on this machine the name is a loopback address, and no other machine can connect: "
            "give the address of a network interface, or 0.0.0.0 for all of them",
            settings.endpoint,
        )
    return server


def run_step(worker: Worker, server: ServerTransport, timeout_ms: int) -> None:
    """Run one step: receive frames, extend contexts, draft and reply, then do a slice of background work.

    Large replies are sent while drafting continues.
    """
    unreachable: set[bytes] = set()
    worker.receive(server.poll(worker.idle.wait_ms(time.monotonic_ns(), timeout_ms)), time.monotonic_ns())
    for _pause in worker.draft_with_pauses():
        _send(worker, server, unreachable)
    _send(worker, server, unreachable)  # the verifier waits for these replies, so send them before the timers run
    worker.expire(time.monotonic_ns())
    _send(worker, server, unreachable)
    if worker.idle.is_due(time.monotonic_ns()):
        worker.idle.advance()


def _send(worker: Worker, server: ServerTransport, unreachable: set[bytes]) -> None:
    """Send the outbox. After a failed send, a peer gets nothing more in this step, so that no frame follows a gap.

    The connection keeps the complete replies in case the verifier repeats its STEP.
    """
    for peer, frames in worker.outbox():
        if peer in unreachable or not server.send(peer, frames):
            worker.counters.unsent_messages += 1
            unreachable.add(peer)


def _drain(worker: Worker, server: ServerTransport, abort: threading.Event) -> None:
    worker.drain(DRAIN_MS)
    began_s = time.monotonic()
    run_step(worker, server, 0)
    while worker.peers and not abort.is_set():
        patience_ms = DRAIN_MS if any(peer.leases for peer in worker.peers.values()) else IDLE_DRAIN_MS
        if time.monotonic() - began_s >= patience_ms / 1000:
            break
        run_step(worker, server, 20)
    held_slots = sum(len(peer.leases) for peer in worker.peers.values())
    text = "drained after %d rounds, %d slots held"
    logger.log(worker.log.routine_level, text, worker.counters.rounds, held_slots, extra=logs.event("drained"))
