"""Put a Spark rank together: target, tokenizer, engine, and the pool of drafter workers when there are any."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dspark.drafters.answers.memory import AnswerMemory
from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.weight_digests import file_digest
from dspark.models.files.weight_files import weight_files
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.parallel.group import RankGroup
from dspark.process import packages
from dspark.startup.pair import Pair
from dspark.startup.plan import check_context
from dspark.startup.speculative import CopySettings, ResolvedDrafter
from dspark.targets.outline import TargetOutline
from dspark_proto.transports import Security
from dspark_proto.transports.security import NO_SECURITY
from dspark_spark.drafting.choice.machines import Joined, Machines, OwnDrafter
from dspark_spark.drafting.connect import open_beside_own, open_links
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.member_maker import MemberMaker, OwnWorker
from dspark_spark.drafting.workers_file import WorkersWatch
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.engine import Engine, EngineSettings
from dspark_spark.engine.prompt_lookup.earlier_answers import EarlierAnswers
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import Metrics
from dspark_spark.ranks import group_target


class OwnDrafterError(ModelConfigError):
    """The target has loaded, and the drafter in its process has not."""


@dataclass(frozen=True, slots=True)
class SparkSettings:
    """How to build a rank. `worker` is a drafter's address, or those of several; None (or k = 0) serves the target
    alone. `workers_file` names a file of them instead, which is followed while the rank runs. `security` protects the
    links. `allow_v1`: a worker that refuses wire version 2 is asked for version 1, which drafts greedy requests only.
    `copy`: copies may take rounds from the drafter. `group`: the ranks that share the target, where there are several.
    `chat_template` replaces the model's own. An `answers_folder` implies `remember_answers`.
    `prefix_cache_dir` keeps prefixes beyond the process, in at most `prefix_cache_dir_gib`.
    With an `own` drafter or machines that have `joined`, the rank chooses between these and `worker`.
    """

    worker: str | Sequence[str] | None = None
    workers_file: Path | None = None
    own: OwnDrafter | None = None
    joined: Callable[[], Sequence[Joined]] | None = None
    draft_deadline_ms: int = 1000
    security: Security = NO_SECURITY
    allow_v1: bool = False
    engine: EngineSettings = field(default_factory=EngineSettings)
    group: RankGroup | None = None
    tp_sampler: str = "vocabulary"
    copy: bool = True
    chat_template: str = ""
    remember_answers: bool = False
    answers_folder: Path | None = None
    prefix_cache_dir: Path | None = None
    prefix_cache_dir_gib: float = 16.0

    @property
    def workers(self) -> tuple[str, ...]:
        """Addresses of the workers that are named one by one."""
        if self.worker is None:
            return ()
        return (self.worker,) if isinstance(self.worker, str) else tuple(self.worker)


@dataclass(frozen=True, slots=True)
class Spark:
    """A built rank; `engine` is not started yet, nor is `watch`, which follows the workers file or the machines."""

    engine: EngineRunner
    tokenizer: ChatTokenizer
    metrics: Metrics
    model_name: str
    facts: dict[str, object]
    watch: WorkersWatch | Machines | None = None
    group_facts: dict[str, object] = field(default_factory=dict)  # unlike `facts`, they change no text


def build(pair: Pair, settings: SparkSettings) -> Spark:
    """Load everything. Raises ModelConfigError before anything heavy when the configuration does not fit."""
    target = pair.engine
    options = pair.engine.options
    group = settings.group
    check_context(settings.engine.max_context, target.description.max_context)
    drafter = pair.drafter if settings.workers or settings.workers_file or settings.own or settings.joined else None
    # Only the planner can tell when a copy promises more than the drafter: at a fixed depth the drafter has all rounds.
    copies = pair.copies(drafter is not None and settings.copy and settings.engine.adaptive_depth)
    depth = drafter.depth if drafter else copies.depth if copies and copies.own_text else 0
    tokenizer = pair.tokenizer().with_template(settings.chat_template) if settings.chat_template else pair.tokenizer()
    answers = _answers(pair, settings, copies)
    files = _prefix_files(pair, settings)
    drafts, watch = _drafts(settings, drafter, pair.outline, tokenizer) if drafter else (None, None)
    length = settings.engine.max_context + (drafter.depth if drafter else 0) + 1
    if group is None:
        model = target.load(length)
    else:
        model = group_target.lead(group, target.source.config, settings.tp_sampler, target.load, length)
    metrics = Metrics(depth)
    core = Engine(model, tokenizer, settings.engine, drafter, drafts, copies=copies, answers=answers, files=files)
    if isinstance(settings.own, OwnWorker):
        try:
            settings.own.load(model, core.cache.rows, core.scheduler.place_of)
        except ModelConfigError as error:
            for opened in filter(None, (answers, files, drafts)):
                opened.close()
            raise OwnDrafterError(str(error)) from None
    engine = EngineRunner(core, metrics)
    facts: dict[str, object] = {
        "target_identity": target.source.identity(),
        "engine": target.name,
        "kernels": target.kernels,
        "torch": packages.torch_version(),
        "dtype": target.dtype,
        "quantization": options.quantization,
        "kv_cache_dtype": options.cache_bits,
        "device": options.device,
        "num_speculative_tokens": depth,
        "q_semantics": "dyadic24-standard-v1" if drafter else None,
        "rejection_sample_method": drafter.rejection_sample_method if drafter else None,
        "max_context": settings.engine.max_context,
    }
    optional = {"chat_template": settings.chat_template, "suppress_tokens": model.description.suppressed_ids}
    facts |= {name: hashlib.sha256(repr(value).encode()).hexdigest()[:12] for name, value in optional.items() if value}
    group_facts: dict[str, object] = {}
    if group is not None:
        facts |= {"tensor_parallel_size": group.size, "distributed_backend": group.backend}
        group_facts = {"group_epoch": group.epoch, "ranks": group.hosts, "tp_sampler": str(settings.tp_sampler)}
    return Spark(engine, tokenizer, metrics, target.source.name, facts, watch, group_facts)


def _answers(pair: Pair, settings: SparkSettings, copies: CopySettings | None) -> EarlierAnswers | None:
    """Who has turned the prefix cache off may want requests to share nothing: then no worker remembers unasked."""
    most = pair.speculative.suffix_decoding_max_cached_requests
    folder = settings.answers_folder
    is_asked = bool(settings.remember_answers or folder or most)
    if not (is_asked or settings.engine.enable_prefix_caching):
        return None
    memory = AnswerMemory(most) if is_asked and copies and copies.own_text and most != 0 else None
    return EarlierAnswers(memory, pair.engine.description.vocab_size, folder, pair.outline.identity() if folder else "")


def _prefix_files(pair: Pair, settings: SparkSettings) -> PrefixFiles | None:
    """They are bound to all of the weights: the ends of the files, which name a target to its workers, would not do."""
    if settings.prefix_cache_dir is None:
        return None
    path = pair.engine.source.path
    weights = file_digest(
        [path / "config.json", *weight_files(path)] if path.is_dir() else gguf_paths(path), whole=True
    )
    return PrefixFiles(settings.prefix_cache_dir.expanduser(), int(settings.prefix_cache_dir_gib * 2**30), weights)


def _drafts(
    settings: SparkSettings, drafter: ResolvedDrafter, source: TargetOutline, tokenizer: ChatTokenizer
) -> tuple[DraftLink | DraftPool, WorkersWatch | Machines | None]:
    maker = MemberMaker(
        source,
        tokenizer,
        drafter,
        settings.security,
        settings.engine.slots,
        settings.draft_deadline_ms,
        settings.allow_v1,
        settings.own if isinstance(settings.own, OwnWorker) else None,
    )
    if settings.own or settings.joined:
        return open_beside_own(maker, settings.own, settings.workers, settings.joined)
    return open_links(maker, settings.workers_file or settings.workers)
