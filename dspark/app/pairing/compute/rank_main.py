"""The process in which a guest computes its part of the target, as a tensor-parallel rank or as a pipeline stage.

The *guest* is this machine, which runs `dspark join --compute`. The *host* is the server, and rank 0 of their group.

The process reads its `RankJob` from standard input, and exits when that pipe closes. Its last line of output says
why it has ended. It also exits as soon as its group ends, with the exit status of a GroupBrokenError.
"""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from copy import replace

import msgspec

from dspark import system
from dspark.app.pairing.compute.control import SHARE_PARTS, RankSettings, StageSettings
from dspark.app.pairing.compute.tls import RankDialer
from dspark.app.serving import model_setup, process_setup
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.engine import PACKED, ModelEngine
from dspark.parallel.group import RankGroup
from dspark.startup.memory_use import GIB
from dspark.startup.settings import ModelOptions


class RankJob(msgspec.Struct, frozen=True):
    """The target's path, this machine's resources, and how to connect to rank 0."""

    target: str
    threads: int
    free_bytes: int
    dialer: RankDialer
    settings: RankSettings | StageSettings


def main() -> None:
    # systemd sends SIGTERM to all processes of a unit, but this process must last until the host has its KV cache.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    job = msgspec.json.decode(sys.stdin.buffer.readline(), type=RankJob)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    try:
        with system.prevent_idle_sleep("it computes a part of a model for another machine"):
            _compute_for_host(job)
    except UserError as error:
        sys.exit(" ".join(str(error).split()))


def _compute_for_host(job: RankJob) -> None:
    """Open the target, and run the forward passes that the host asks for until the group ends."""
    settings = job.settings
    options = ModelOptions(
        target=job.target,
        engine=PACKED,
        device="cpu",
        threads=job.threads,
        dtype=settings.dtype,
        quantization=settings.quantization,
        kv_cache_dtype=settings.kv_cache_dtype,
        allow_zero_weights=True,  # a stage has only its layers, and the host has checked what it sends
    )
    process_setup.prepare(options)
    engine = model_setup.open_engine(options)
    if isinstance(settings, RankSettings):
        _run_rank(job, settings, engine)
    else:
        _run_stage(job, settings, engine)


def _run_rank(job: RankJob, settings: RankSettings, engine: ModelEngine) -> None:
    from dspark_spark.ranks import group_target

    cache_bytes = _count_spare_bytes(job, engine.weight_bytes() * settings.guest_parts / SHARE_PARTS)
    group = settings.create_group(rank=1, work=job.dialer.connect(), heartbeats=job.dialer.connect())
    with _exiting_when_group_ends(group):
        group_target.follow(group, engine.source.config, settings.sampler, engine.load, max_bytes=cache_bytes)


def _run_stage(job: RankJob, settings: StageSettings, unsplit_engine: ModelEngine) -> None:
    from dspark.models.engines.packed.engine import PackedEngine
    from dspark_spark.stages import follower

    # The most tokens of an image tile determine the size of sliding-window KV caches, which must equal the host's.
    engine_options = replace(unsplit_engine.options, image_span_tokens=settings.image_span_tokens)
    engine = PackedEngine(unsplit_engine.source, engine_options)
    layer_costs = engine.list_costs().layers[settings.first_layer : settings.end_layer]
    cache_bytes = _count_spare_bytes(job, sum(layer.weight_bytes for layer in layer_costs))
    work_and_heartbeats = (job.dialer.connect(), job.dialer.connect())
    group = settings.create_group(settings.rank, [work_and_heartbeats])
    with _exiting_when_group_ends(group):
        follower.follow(group, engine, max_bytes=cache_bytes, fetched_layers=settings.layers)


def _count_spare_bytes(job: RankJob, weight_bytes: float) -> float:
    """Return the memory that is left beside the weights. Raises UserError if they do not fit."""
    if weight_bytes > job.free_bytes:
        raise UserError(f"its part takes {weight_bytes / GIB:.1f} GiB, and it has {job.free_bytes / GIB:.1f} free")
    return job.free_bytes - weight_bytes


@contextmanager
def _exiting_when_group_ends(group: RankGroup) -> Iterator[None]:
    """Exit when the group ends, even in the middle of a load, since the next group's process needs the memory."""

    group.heartbeats.on_end(lambda reason: os._exit(GroupBrokenError.EXIT_STATUS))
    with closing(group):
        yield


def _exit_with_parent() -> None:
    os.read(sys.stdin.fileno(), 1)  # returns when the parent closes the pipe or dies
    os._exit(0)


if __name__ == "__main__":
    main()
