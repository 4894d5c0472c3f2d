"""Gives new weights to a model that is split over ranks or pipeline stages: to all of them, or to none.

Each process stages its part in host memory, and commits only once all have reported success. A checkpoint that one of
them refuses does not end the group. `dspark.targets.checkpoints` explains the steps.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np

from dspark.models.engines.engine import ModelEngine
from dspark.models.segments import Target
from dspark.parallel.group import RankGroup
from dspark.targets.checkpoints import CheckpointError, Commit, open_checkpoint, stage_weights
from dspark_spark.ranks.plans import MAX_REFUSAL_BYTES, ReloadWeights

if TYPE_CHECKING:
    from dspark.models.engines.packed.engine import PackedEngine

type PartLoader = Callable[[ModelEngine], Target]
"""A function that makes an engine load one process's part of the model."""


def make_stage_loader(positions: int, layers: range) -> PartLoader:
    return lambda engine: cast("PackedEngine", engine).load_stage(positions, layers)


def try_staging(
    plan: ReloadWeights, engine: ModelEngine | None, part: Target, load_part: PartLoader
) -> tuple[Commit | None, str]:
    """Stage this process's `part` of a checkpoint. Return its commit, or None and the reason.

    Without an `engine`, as on a paired machine, rank 0 must not be able to have a folder of this machine read.
    """
    if engine is None:
        return None, "it takes no new weights"
    try:
        return stage_weights(open_checkpoint(engine, Path(plan.folder), plan.weights_digest), part, load_part), ""
    except CheckpointError as error:
        return None, str(error).encode(errors="replace")[:MAX_REFUSAL_BYTES].decode(errors="ignore")


def reload_on_rank(
    group: RankGroup, plan: ReloadWeights, engine: ModelEngine | None, share: Target, load_share: PartLoader
) -> str:
    """Do one tensor-parallel rank's work for `plan`. Return why the group keeps its old weights, or ""."""
    with _loading(group):
        commit, own_refusal = try_staging(plan, engine, share, load_share)
    padded_refusal = np.frombuffer(own_refusal.encode().ljust(MAX_REFUSAL_BYTES), np.uint8)
    refusals = [text.tobytes().decode(errors="replace").rstrip() for text in group.all_gather(padded_refusal)]
    refusal = name_first_refusal(group, refusals)
    if commit is not None and not refusal:
        with _loading(group):
            commit()
    return refusal


def name_first_refusal(group: RankGroup, refusals: Sequence[str]) -> str:
    """Return the first of all ranks' `refusals` with the name of its rank, or "" if all are empty."""
    return next((f"{group.heartbeats.name(rank)}: {refusal}" for rank, refusal in enumerate(refusals) if refusal), "")


@contextmanager
def _loading(group: RankGroup) -> Iterator[None]:
    """Let the load deadline hold instead of the step deadline during the block, and wait for all ranks after it."""
    group.heartbeats.expect_within(group.load_silence_s)
    for connection in group.connections:
        connection.timeout_s = group.load_deadline_s
    yield
    group.start(is_first=False)
