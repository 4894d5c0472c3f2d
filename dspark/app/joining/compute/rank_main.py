"""The process in which a guest computes its share of the target.

It reads its `Job` from standard input, and exits when that pipe closes. Its last line of output says why it has ended.
"""

from __future__ import annotations

import os
import sys
import threading
from contextlib import closing
from dataclasses import dataclass

import msgspec

from dspark.app.joining.compute.control import SHARE_PARTS, RankSettings
from dspark.app.joining.compute.tls import Dialer
from dspark.app.options.settings import ModelOptions
from dspark.app.serving import model_setup, process_setup
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.engine import PACKED
from dspark.startup.memory_use import GIB


@dataclass(frozen=True, slots=True)
class Job:
    """The path of the target, this machine's resources, and the way to rank 0."""

    target: str
    threads: int
    free_bytes: int
    dialer: Dialer
    settings: RankSettings


def main() -> None:
    job = msgspec.json.decode(sys.stdin.buffer.readline(), type=Job)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    try:
        _follow_host(job)
    except (UserError, GroupBrokenError) as error:
        sys.exit(" ".join(str(error).split()))


def _follow_host(job: Job) -> None:
    settings = job.settings
    options = ModelOptions(
        target=job.target,
        engine=PACKED,
        device="cpu",
        threads=job.threads,
        dtype=settings.dtype,
        quantization=settings.quantization,
        kv_cache_dtype=settings.kv_cache_dtype,
    )
    process_setup.prepare(options)
    from dspark_spark.ranks import group_target

    engine = model_setup.open_engine(options)
    weight_bytes = int(engine.weight_bytes() * settings.guest_parts / SHARE_PARTS)
    if weight_bytes > job.free_bytes:
        raise UserError(f"its share takes {weight_bytes / GIB:.1f} GiB, and it has {job.free_bytes / GIB:.1f} free")
    work = job.dialer.connect()
    heartbeats = job.dialer.connect()
    with closing(settings.create_group(1, work, heartbeats)) as group:
        cache_bytes = job.free_bytes - weight_bytes
        group_target.follow(group, engine.source.config, settings.sampler, engine.load, max_bytes=cache_bytes)
        group.check()


def _exit_with_parent() -> None:
    os.read(sys.stdin.fileno(), 1)
    os._exit(0)


if __name__ == "__main__":
    main()
