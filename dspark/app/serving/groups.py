"""The roles as tensor-parallel groups: what their ranks must have in common, and who starts a broken group again."""

from __future__ import annotations

import gc
import hashlib
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from dspark import __version__
from dspark.app.options import binding
from dspark.app.options.settings import ModelOptions
from dspark.app.serving import endpoints, ports, roles
from dspark.app.serving.placement import Place
from dspark.errors import GroupBrokenError, UserError
from dspark.process import device_health, logs, packages

if TYPE_CHECKING:
    from dspark.app.serving.rank_process import RankProcess
    from dspark.models.engines.engine import ModelEngine
    from dspark_spark.build import Spark
    from dspark_spark.http.placeholder import StandIn
    from dspark_workers.server import WorkerSettings

logger = logging.getLogger(__name__)

RESTARTS = 5
RESTARTS_WITHIN_S = 600
LAST_ANSWERS_S = 1.0
"""How long rank 0 answers 503 before it leaves the restart to a supervisor."""


def _process(
    place: Place, machine: ModelOptions, secret_file: Path | None, command: list[str], facts: dict[str, str]
) -> RankProcess:
    from dspark.app.serving.rank_process import RankProcess
    from dspark.native import step_library
    from dspark_proto.transports import TransportError
    from dspark_proto.transports.security import read_secret

    device_health.check_device(machine.device)
    try:
        secret = read_secret(secret_file) if secret_file else b""
    except TransportError as error:
        raise UserError(f"--secret-file {error}") from None
    common = {
        "dspark's version": __version__,
        "the role": command[0],
        "--tensor-parallel-size": str(place.size),
        "--distributed-backend": place.options.distributed_backend.value,
        "--step-deadline-s": f"{place.options.step_deadline_s:g}",
        "--device": machine.device.partition(":")[0],
        "--dtype": machine.dtype,
    }
    if machine.device == "cpu" and machine.dtype != "bf16":
        common["the compiled library"] = "none" if step_library.library() is None else "one"
    if not machine.dtype.startswith("packed"):
        common["torch's version"] = packages.torch_version() or "none"
    return RankProcess(place, command, machine.device, common | facts, secret)


def _digest(config: object) -> str:
    return hashlib.sha256(repr(config).encode()).hexdigest()[:16]


def draft(place: Place, machine: ModelOptions, secret_file: Path | None, settings: WorkerSettings) -> None:
    """Be a worker, the leader of a sharded one, or its peer. Raises GroupBrokenError."""
    if place.size == 1:
        roles.run_worker(settings)
        return
    from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
    from dspark.drafters.draft_model import ModelSpec
    from dspark.drafters.mtp import kind as mtp
    from dspark.models.engines.shares import check_ranks
    from dspark.targets.identity import tokenizer_hash
    from dspark_workers.server import find_drafter, follow, plan_drafter

    source, kind, spec, loading = find_drafter(settings)
    if kind is mtp:
        raise UserError(mtp.ONE_RANK)
    if isinstance(spec, ModelSpec):
        spec.engine(replace(loading.options, ranks=place.size))  # raises where no engine lets ranks share it
    sizes = kind.sizes(spec.location)
    identity = spec.compatibility(source, tokenizer_hash(source.tokenizer()))
    check_ranks(sizes, place.size)
    if not machine.max_context:  # nodes that choose for themselves must come to the same
        length = plan_drafter(spec, loading, place.memories(machine.device), steady=not place.owns_group).context.tokens
        machine = replace(machine, max_context=length)
        settings = replace(settings, length=length)
    weights = spec.weights_digest(source.digest_whole_files) if isinstance(spec, CheckpointSpec) else None
    facts = {
        "--target (digest of its weights)": identity.target_identity,
        "--drafter (digest of its weights)": weights or identity.draft_identity,
        "--drafter (digest of its config)": _digest(sizes),
        "--engine": machine.engine,
        "--max-context": str(machine.max_context),
        "--draft-block-size": str(loading.block_size),
        "--draft-reach": str(spec.reach or 0),
    }
    del source  # it holds the target's vocabulary
    words = [*binding.arguments(machine, without=ModelOptions.TARGET_ONLY), "--drafter", str(spec.location)]
    words += ["--draft-block-size", str(settings.draft_block_size)] if settings.draft_block_size else []
    words += ["--draft-reach", str(settings.draft_reach)] if settings.draft_reach is not None else []
    with _process(place, machine, secret_file, ["worker", *words], facts).joined() as group:
        (follow if place.rank else roles.run_worker)(replace(settings, group=group))


def _spark_process(place: Place, machine: ModelOptions, engine: ModelEngine, secret_file: Path | None) -> RankProcess:
    source = engine.source
    facts = {
        "--target (digest of its weights)": source.identity(),
        "--target (digest of its config)": _digest(source.config),
        "--engine": engine.name,
        "--quantization": machine.quantization,
        "--kv-cache-dtype": engine.options.cache_bits,
        "--tp-sampler": place.options.tp_sampler.value,
    }
    words = binding.arguments(machine, without=ModelOptions.DRAFT_ONLY)
    return _process(place, machine, secret_file, ["spark", *words], facts)


def follow_spark(place: Place, machine: ModelOptions, secret_file: Path | None) -> None:
    """Be a rank above 0 until rank 0 stops. Raises GroupBrokenError."""
    machine = roles.prepare(place.share_of(machine))
    from dspark_spark.ranks import group_target

    engine = roles.open_engine(machine, place)
    with _spark_process(place, machine, engine, secret_file).joined() as group:
        group_target.follow(group, engine.source.config, place.options.tp_sampler, engine.load)


def serve(
    place: Place,
    machine: ModelOptions,
    engine: ModelEngine,
    secret_file: Path | None,
    endpoint: endpoints.Endpoint,
    load: Callable[..., Spark],
    run: Callable[[Spark, endpoints.Endpoint], None],
) -> None:
    """Serve alone or as rank 0. load: takes further fields of `SparkSettings`. run: `endpoints.serve_endpoint`.

    Raises GroupBrokenError when the group breaks and this process cannot start it again.
    """
    if engine.options.rpc:
        from dspark.app.serving import rpc_recovery

        rpc_recovery.serve(engine.options.rpc, endpoint, load, run)
        return
    if place.size == 1:
        run(load(), endpoint)
        return
    from dspark_spark.http.placeholder import StandIn

    restarts = place.owns_group and place.options.restart_group
    stand_in = StandIn(endpoint.sockets, restarts=restarts, origins=endpoint.http.allowed_origins or ())
    if not place.owns_group:  # its supervisor may be starting it again, with clients that want to know when to retry
        ports.allow_restart(endpoint.sockets)
        stand_in.start("its ranks are joining and loading the model")
    failures: list[float] = []
    has_served = False

    def serve_clients(spark: Spark, own: endpoints.Endpoint) -> None:
        nonlocal has_served
        has_served = True
        run(spark, own)

    while True:
        try:
            _serve_epoch(_spark_process(place, machine, engine, secret_file), endpoint, load, serve_clients, stand_in)
            return
        except GroupBrokenError as error:
            if not (has_served and stand_in.is_serving):  # what ended a first start would end the next one too
                raise
            now = time.monotonic()
            failures = [at for at in failures if now - at < RESTARTS_WITHIN_S] + [now]
            if not stand_in.restarts or len(failures) > RESTARTS:
                time.sleep(LAST_ANSWERS_S)
                stand_in.stop()
                raise
            # Only its text: a log record would keep the traceback, and with it the weights.
            logger.error("%s; starting the group again", str(error), extra=logs.event("group_restart"))
        # The old weights must go before the new ones load, and the old server's finalizers keep them for one pass.
        for _ in range(3):
            gc.collect()


def _serve_epoch(
    process: RankProcess,
    endpoint: endpoints.Endpoint,
    load: Callable[..., Spark],
    run: Callable[[Spark, endpoints.Endpoint], None],
    stand_in: StandIn,
) -> None:
    from dspark.parallel.heartbeats import STOPPED

    spark = None

    def on_signal() -> None:
        group.heartbeats.draining = True
        for one in endpoint.sockets:  # new clients are refused during the drain, not left waiting
            one.close()

    def is_stuck() -> bool:
        return not stand_in.restarts or (spark is not None and spark.engine.alive)

    def on_end(reason: str) -> None:
        if reason != STOPPED and spark is not None:
            if not group.heartbeats.draining:
                stand_in.start(reason)
            spark.engine.fail(GroupBrokenError(reason))

    with process.joined(is_stuck) as group:
        spark = load(group=group, tp_sampler=process.place.options.tp_sampler)
        stand_in.stop()
        group.heartbeats.on_end(on_end)
        try:
            # A server closes its sockets; the port stays open from one epoch to the next.
            copies = [one.dup() for one in endpoint.sockets]
            run(spark, replace(endpoint, sockets=copies, on_signal=on_signal))
        except SystemExit as failure:
            if not group.heartbeats.draining:
                group.heartbeats.end(f"{group.heartbeats.name(0)} failed: {spark.engine.failure!r}")
                group.heartbeats.close()  # waits for its thread, which may still be starting the stand-in
                raise GroupBrokenError(group.heartbeats.reason) from failure
