"""Put a Spark rank together: target, tokenizer, engine, and the pool of drafter workers when there are any."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from importlib import metadata
from pathlib import Path

from dspark import context_length
from dspark.models.files.source import TargetSource, open_target
from dspark.models.packed import step_library
from dspark.models.packed.target import PackedTarget
from dspark.models.packed.weights import best_instructions
from dspark.models.segments import Target
from dspark.models.serving import load_for_serving
from dspark.models.shares import Share
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.parallel.group import RankGroup
from dspark.speculative import CopySettings, ResolvedDrafter, SpeculativeConfig, copy_settings, resolve
from dspark_proto.transports import Security
from dspark_proto.transports.security import NO_SECURITY
from dspark_spark.drafting.connect import open_links
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.member_maker import MemberMaker
from dspark_spark.drafting.workers_file import WorkersWatch
from dspark_spark.engine.engine import Engine, EngineSettings
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import Metrics
from dspark_spark.ranks import group_target


@dataclass(frozen=True, slots=True)
class SparkSettings:
    """How to build a rank. `worker` is a drafter's address, or those of several; None (or k = 0) serves the target
    alone. `workers_file` names a file of them instead, which is followed while the rank runs. `security` protects the
    links. `allow_v1`: a worker that refuses wire version 2 is asked for version 1, which drafts greedy requests only.
    `copy`: copies may take rounds from the drafter. `group`: the ranks that share the target, where there are several.
    """

    target: str
    worker: str | Sequence[str] | None = None
    workers_file: Path | None = None
    speculative: SpeculativeConfig | None = None
    device: str = "cpu"
    dtype: str = "fp32"
    quantization: str = "none"
    kv_cache_dtype: str = "auto"
    threads: int = 2
    draft_deadline_ms: int = 1000
    security: Security = NO_SECURITY
    allow_v1: bool = False
    digest_whole_files: bool = False
    engine: EngineSettings = field(default_factory=EngineSettings)
    group: RankGroup | None = None
    tp_sampler: str = "vocabulary"
    copy: bool = True

    @property
    def workers(self) -> tuple[str, ...]:
        """Addresses of the workers that are named one by one."""
        if self.worker is None:
            return ()
        return (self.worker,) if isinstance(self.worker, str) else tuple(self.worker)


@dataclass(frozen=True, slots=True)
class Spark:
    """A built rank; `engine` is not started yet, nor is `watch`, which follows the workers file."""

    engine: EngineRunner
    tokenizer: ChatTokenizer
    metrics: Metrics
    model_name: str
    facts: dict[str, object]
    watch: WorkersWatch | None = None
    group_facts: dict[str, object] = field(default_factory=dict)  # unlike `facts`, they change no text


def build(settings: SparkSettings) -> Spark:
    """Load everything. Raises ModelConfigError before anything heavy when the configuration does not fit."""
    source = open_target(settings.target, settings.digest_whole_files)
    context_length.check(settings.engine.max_context, source.config)
    drafter, copies = _sources(settings, source)
    depth = drafter.depth if drafter else copies.depth if copies and copies.own_text else 0
    tokenizer = source.tokenizer()
    drafts, watch = _drafts(settings, drafter, source, tokenizer) if drafter else (None, None)
    length = settings.engine.max_context + (drafter.depth if drafter else 0) + 1
    load, group = partial(_load, settings, source), settings.group
    model, dtype = group_target.lead(group, source.config, settings.tp_sampler, load, length) if group else load(length)
    metrics = Metrics(depth)
    engine = EngineRunner(Engine(model, tokenizer, settings.engine, drafter, drafts, copies=copies), metrics)
    facts: dict[str, object] = {
        "target_identity": source.identity(),
        "kernels": _kernels(dtype, settings.device),
        "torch": metadata.version("torch"),
        "dtype": dtype,
        "quantization": settings.quantization,
        "kv_cache_dtype": settings.kv_cache_dtype,
        "device": settings.device,
        "num_speculative_tokens": depth,
        "q_semantics": "dyadic24-standard-v1" if drafter else None,
        "rejection_sample_method": drafter.rejection_sample_method if drafter else None,
        "max_context": settings.engine.max_context,
    }
    group_facts: dict[str, object] = {}
    if group is not None:
        facts |= {"tensor_parallel_size": group.size, "distributed_backend": group.backend}
        group_facts = {"group_epoch": group.epoch, "ranks": group.hosts, "tp_sampler": str(settings.tp_sampler)}
    return Spark(engine, tokenizer, metrics, source.name, facts, watch, group_facts)


def _sources(settings: SparkSettings, source: TargetSource) -> tuple[ResolvedDrafter | None, CopySettings | None]:
    """Only the planner can tell when a copy promises more than the drafter: at a fixed depth the drafter has all
    rounds.
    """
    config, drafter = settings.speculative, None
    if config is None:
        return None, None
    if settings.workers or settings.workers_file:
        drafter = resolve(config, settings.target, source.config)
    return drafter, copy_settings(config, drafter is not None and settings.copy and settings.engine.adaptive_depth)


def follow(settings: SparkSettings, group: RankGroup) -> None:
    """Be one of the other ranks of a group, until rank 0 stops. Raises GroupBrokenError."""
    source = open_target(settings.target)
    group_target.follow(group, source.config, settings.tp_sampler, partial(_load, settings, source))


def _load(settings: SparkSettings, source: TargetSource, length: int, share: Share | None = None) -> tuple[Target, str]:
    model, dtype = load_for_serving(
        source,
        device=settings.device,
        dtype=settings.dtype,
        quantization=settings.quantization,
        kv_cache_dtype=settings.kv_cache_dtype,
        max_positions=length,
        threads=settings.threads,
        share=share,
        keep_logits=True,
    )
    if isinstance(model, PackedTarget):
        step_library.lend_team(settings.threads)
    return model, dtype


def _kernels(dtype: str, device: str) -> str:
    """What computes the target: another set of instructions can differ in the last bit."""
    compiled = device == "cpu" and dtype != "bf16" and step_library.library() is not None
    return best_instructions() if compiled else "torch"


def _drafts(
    settings: SparkSettings, drafter: ResolvedDrafter, source: TargetSource, tokenizer: ChatTokenizer
) -> tuple[DraftLink | DraftPool, WorkersWatch | None]:
    maker = MemberMaker(
        source,
        tokenizer,
        drafter,
        settings.security,
        settings.engine.slots,
        settings.draft_deadline_ms,
        settings.allow_v1,
    )
    return open_links(maker, settings.workers_file or settings.workers)
