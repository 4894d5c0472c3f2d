"""Builds an engine on several GPU ranks, whose followers are threads of the test."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from unittest.mock import patch

import torch

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.startup import speculative
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark_spark.cuda_runner import loading, rank_follower, rank_leader
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.dspark.parallel.threads import groups_of
from tests.support.rig import Rig

DEPTH = 4


@dataclass
class RankRig(Rig):
    groups: list = field(default_factory=list)

    def list_collectives(self):
        """Return the graph phase and the shape of each of rank 0's collectives on the mock so far."""
        return self.groups[0]._torch._group.log


def choose_engine(target, size):
    options = ModelEngineOptions(device="cuda", dtype="bf16", threads=1, role="verifier", ranks=size)
    return register.choose(open_target(str(target)), options)


@contextmanager
def target_on_ranks(target, size=2, *, backend="nccl", positions=300, may_break=False, **arithmetic):
    """Yield rank 0's target and all ranks' groups. By default they compute in fp32, as `cuda_rig` does."""
    load = partial(PagedTarget.load, **arithmetic or {"dtype": torch.float32})
    with ThreadPoolExecutor(size) as pool, groups_of(size, backend, device="cuda") as groups:
        with patch.object(PagedTarget, "load", load):
            followers = [pool.submit(rank_follower.follow, group, choose_engine(target, size)) for group in groups[1:]]
            model = rank_leader.lead(groups[0], choose_engine(target, size), positions)
        yield model, groups
        groups[0].close()
        for follower in followers:
            if not may_break:
                follower.result()


@contextmanager
def rank_rig(target, drafter=None, *, lookup=None, files=None, ranks=None, **settings):
    """Yield a rig as `cuda_rig` returns it. `ranks` has the options of `target_on_ranks`."""
    settings = EngineSettings(
        **{"slots": 4, "max_context": 256, "max_num_batched_tokens": 64, "adaptive_depth": False, **settings}
    )
    source = open_target(str(target))
    resolved = None
    if drafter is not None:
        config = speculative.SpeculativeConfig(model=str(drafter), num_speculative_tokens=DEPTH)
        resolved = speculative.resolve(config, str(target), source.config)
    with target_on_ranks(target, positions=settings.max_context + DEPTH + 1, **ranks or {}) as (model, groups):
        with patch.object(loading, "check_kernels", return_value=None):
            runner = loading.load_runner(model, open_outline(str(target)), resolved, settings.max_num_batched_tokens)
        tokenizer = source.tokenizer()
        core = Engine(model, tokenizer, settings, resolved, lookup_settings=lookup, files=files, model_runner=runner)
        yield RankRig(None, EngineRunner(core, ServerMetrics(32)), None, groups=groups)
