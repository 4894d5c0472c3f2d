"""Builds a verifier: loads the target model, and connects it to the tokenizer, the engine and the draft workers.

The code calls the verifier *Spark*. Its *facts* are the values that /version and /ready report about it. A `ModelPair`
is the target with its drafter, and a *group* is the tensor-parallel ranks or pipeline stages that share the target.
"""

import hashlib
from collections.abc import Callable, Sequence
from copy import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, cast

from msgspec import Struct, field

from dspark.drafters.answers.folder import identify_target
from dspark.drafters.answers.memory import AnswerMemory
from dspark.images.interface import ImageEncoder, NoImageEncoder
from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import CUDA, ModelEngine
from dspark.models.files import kept_files
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.weight_digests import file_digest
from dspark.models.files.weight_files import weight_files
from dspark.models.segments import Target
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.parallel.group import RankGroup
from dspark.process.files.user_folders import expand_home
from dspark.process.installation import packages
from dspark.startup.memory_use import CacheShape
from dspark.startup.pair import ModelPair
from dspark.startup.plan import check_context
from dspark.startup.settings import ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.startup.speculative import PromptLookupSettings, ResolvedDrafter
from dspark.startup.stage_caches import CacheSizes
from dspark.targets.outline import TargetOutline
from dspark_spark.drafting.choice.machines import DraftingMachine, LocalDrafter, MemberSync
from dspark_spark.drafting.connect import open_links, open_with_local_drafter
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.member_maker import InProcessDrafter, MemberMaker
from dspark_spark.drafting.workers_file import WorkersWatch
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.expected_times import ExpectedTimes
from dspark_spark.engine.model_runner import ModelRunner
from dspark_spark.engine.prompt_lookup.earlier_answers import EarlierAnswers
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.monitoring.metrics import ServerMetrics

if TYPE_CHECKING:
    from dspark.models.engines.packed.engine import PackedEngine
    from dspark_spark.cuda_runner.rank_leader import PagedGroupTarget
    from dspark_spark.stages.pipeline import Pipeline


class LocalDrafterError(ModelConfigError):
    """The target has loaded, but the drafter that runs in the same process has failed to load."""

    loaded_ranks: Target | None = None
    """The target, if GPU ranks share it. They load only once, so another `build` must be given it."""


class SparkSettings(Struct, frozen=True):
    """The settings from which `build` assembles a verifier.

    Drafts may come from the user's workers, the `local_drafter`, or paired machines (those that ran `dspark join`).
    With none of them, no drafter is used. With several, the verifier measures which one should draft.
    """

    options: VerifierOptions
    model: ModelOptions = field(default_factory=ModelOptions)
    """The model's options as the user has requested them. The planned sizes are in `engine`."""
    engine: EngineSettings = field(default_factory=EngineSettings)
    image_encoder: ImageEncoder = field(default_factory=NoImageEncoder)
    local_drafter: LocalDrafter | None = None
    list_paired_machines: Callable[[], Sequence[DraftingMachine]] | None = None
    group: RankGroup | Pipeline | None = None
    """The ranks or the pipeline stages that share the target, if there are several."""
    loaded_ranks: Target | None = None
    """The target that an earlier `build` has loaded on this group."""
    stage_layers: Sequence[range] = ()
    """The layers of each pipeline stage, if they have been divided already."""
    cache_sizes: CacheSizes | None = None
    """The bounds within which a pipeline may resize the caches, after it has measured its stages at the load."""

    @property
    def has_remote_workers(self) -> bool:
        return self.options.has_user_workers or self.list_paired_machines is not None


class TargetLoading(Struct, frozen=True):
    """A callable that loads a verifier's target, at the start and again whenever its group changes.

    `slot_tokens` is the most tokens that one request holds in the KV cache, drafts included. Each load updates `facts`
    and `group_facts`, which `LoadedVerifier` shares.
    """

    engine: ModelEngine
    slot_tokens: int
    tp_sampler: str
    cache_shape: CacheShape
    cache_sizes: CacheSizes | None = None
    loaded_ranks: Target | None = None
    facts: dict[str, object] = {}
    group_facts: dict[str, object] = {}

    def __call__(
        self, group: RankGroup | Pipeline | None, engine: ModelEngine | None = None, layers: Sequence[range] = ()
    ) -> Target:
        """Load the target alone, or as the first rank of `group`. `engine` overrides `self.engine` for this load.

        `layers` has each pipeline stage's layers. By default, the pipeline divides them by speed and free memory.
        """
        engine = engine or self.engine
        self.forget_group()
        if group is None:
            return engine.load(self.slot_tokens)
        if not isinstance(group, RankGroup):
            return self._load_pipeline(group, cast("PackedEngine", engine), layers)
        model, tp_sampler = self._load_ranks(group, engine)
        self.facts.update(tensor_parallel_size=group.size, distributed_backend=group.backend)
        if group.compact:
            self.facts.update(rank_exchange="compact")
        if group.weights:
            self.facts.update(rank_shares=list(group.weights))
        self.group_facts.update(group_epoch=group.epoch, ranks=group.hosts, tp_sampler=tp_sampler)
        return model

    def forget_group(self) -> None:
        """Remove the facts about the ranks of the previous target."""
        for name in ("group_epoch", "ranks", "tp_sampler", "pipeline_parallel_size", "pipeline_stages"):
            self.group_facts.pop(name, None)
        for name in ("tensor_parallel_size", "distributed_backend", "rank_exchange", "rank_shares", "stage_kernels"):
            self.facts.pop(name, None)

    def _load_ranks(self, group: RankGroup, engine: ModelEngine) -> tuple[Target, str]:
        """Return the group's target, and the way in which it divides the LM head."""
        from dspark_spark.ranks import group_target, rank

        if engine.name == CUDA:
            from dspark_spark.cuda_runner import rank_leader

            return self.loaded_ranks or rank_leader.lead(group, engine, self.slot_tokens), rank.REPLICATED
        model = group_target.lead(group, engine.source.config, self.tp_sampler, engine.load, self.slot_tokens)
        return model, str(self.tp_sampler)

    def _load_pipeline(self, pipeline: Pipeline, engine: PackedEngine, layers: Sequence[range]) -> Target:
        from dspark_spark.stages.pipeline_target import describe_mixed_kernels

        layers = layers or pipeline.choose_layers(engine, self.cache_shape, self.cache_sizes)
        model = pipeline.load(engine, self.slot_tokens, layers)
        group = pipeline.group
        self.group_facts.update(group_epoch=group.epoch, pipeline_parallel_size=group.size)
        self.group_facts.update(pipeline_stages=model.report)
        if kernels := describe_mixed_kernels(model.stages):
            self.facts.update(stage_kernels=kernels)
        return model


class LoadedVerifier(Struct, frozen=True):
    """A loaded verifier. The caller starts `engine` and `watch`."""

    engine: EngineRunner
    tokenizer: ChatTokenizer
    metrics: ServerMetrics
    model_name: str
    facts: dict[str, object]
    """Everything that can change an answer, for `/version` and the system fingerprint."""
    load_target: TargetLoading
    """The function that loads the target again, for `EngineRunner.replace_target` and `EngineRunner.fallback`."""
    watch: WorkersWatch | MemberSync | None = None
    """The thread that tracks changes of the workers file, or of the paired machines."""
    group_facts: dict[str, object] = {}  # unlike `facts`, they cannot change an answer
    image_encoder: ImageEncoder = field(default_factory=NoImageEncoder)


class _WeightlessParts(NamedTuple):
    """All parts of a verifier but its target. Opening them reads no weights, and finds mistakes in the settings."""

    tokenizer: ChatTokenizer
    drafter: ResolvedDrafter | None
    lookup: PromptLookupSettings | None
    answers: EarlierAnswers | None
    files: PrefixFiles | None
    drafts: DraftLink | DraftPool | None
    watch: WorkersWatch | MemberSync | None

    def close(self) -> None:
        for opened in (self.answers, self.files, self.drafts):
            if opened is not None:
                opened.close()


def _open_weightless_parts(pair: ModelPair, settings: SparkSettings, prefix_files_digest: str) -> _WeightlessParts:
    options = settings.options
    has_workers = settings.has_remote_workers or settings.local_drafter is not None
    drafter = pair.drafter if has_workers or pair.drafts_in_round else None
    # Only adaptive depth measures when prompt lookup beats the drafter, so at a fixed depth the drafter always runs.
    lookup = pair.lookup_settings(drafter is not None and options.drafting.copy and settings.engine.adaptive_depth)
    tokenizer = pair.tokenizer(options.chat_template)
    answers = _open_answer_memory(pair, settings, lookup)
    prefix_files = None
    if (prefix_folder := settings.model.prefix_cache_dir) is not None:
        capacity_bytes = int(settings.model.prefix_cache_dir_gib * 2**30)
        prefix_files = PrefixFiles(expand_home(prefix_folder), capacity_bytes, prefix_files_digest)
    if drafter is None or not has_workers:
        return _WeightlessParts(tokenizer, drafter, lookup, answers, prefix_files, drafts=None, watch=None)
    draft_source, watch = _connect_drafters(settings, drafter, pair.outline, tokenizer)
    return _WeightlessParts(tokenizer, drafter, lookup, answers, prefix_files, draft_source, watch)


def check(pair: ModelPair, settings: SparkSettings) -> ChatTokenizer:
    """Run `build` up to the weights, undo that, and return the tokenizer. Raises UserError as `build` would."""
    parts = _open_weightless_parts(pair, settings, prefix_files_digest="")
    parts.close()
    return parts.tokenizer


def build(pair: ModelPair, settings: SparkSettings) -> LoadedVerifier:
    """Load the verifier. A configuration that cannot work raises ModelConfigError before the weights are read."""
    model_engine = pair.engine
    options = pair.engine.options
    check_context(settings.engine.max_context, model_engine.description.max_context)
    # This comes before the load, which ends by checking the files against the digest of the weights.
    identity = pair.identify()
    prefix_files_digest = _digest_for_prefix_files(pair) if settings.model.prefix_cache_dir else ""
    parts = _open_weightless_parts(pair, settings, prefix_files_digest)
    tokenizer, drafter, lookup, answers, prefix_files, draft_source, watch = parts
    lookup_depth = lookup.depth if lookup and lookup.searches_request_text else 0
    depth = drafter.depth if drafter else lookup_depth
    slot_tokens = settings.engine.max_context + (drafter.depth if drafter else 0) + 1
    slots = settings.engine.slots
    cache_shape = CacheShape(slots, slot_tokens, settings.engine.kv_cache_tokens or slots * slot_tokens)
    load_target = TargetLoading(
        model_engine, slot_tokens, settings.options.tp_sampler, cache_shape, settings.cache_sizes, settings.loaded_ranks
    )
    expected_times = _estimate_wait_times(pair, settings)  # after the load, this would read a GGUF's large header again
    model = load_target(settings.group, layers=settings.stage_layers)
    metrics = ServerMetrics(depth)
    engine_settings = _with_pipeline_cache_limits(settings)
    if settings.group is not None and model_engine.name == CUDA:
        engine_settings = _fit_to_gpu_ranks(engine_settings, cast("PagedGroupTarget", model), cache_shape)
    engine_core = Engine(
        model,
        tokenizer,
        engine_settings,
        drafter,
        draft_source,
        lookup_settings=lookup,
        answers=answers,
        files=prefix_files,
        model_runner=_load_cuda_runner(pair, settings, model, parts),
    )
    if isinstance(settings.local_drafter, InProcessDrafter):
        try:
            settings.local_drafter.load(model, engine_core.cache.kv_cache, engine_core.scheduler.locate_session)
        except ModelConfigError as error:
            parts.close()
            raise LocalDrafterError(str(error)) from None
    engine = EngineRunner(engine_core, metrics, expected_times)
    facts = load_target.facts
    facts |= {
        "target_identity": model_engine.source.identity(),
        **identity.as_facts(),
        "engine": model_engine.name,
        "kernels": model_engine.kernels,
        "torch": packages.torch_version(),
        "dtype": model_engine.dtype,
        "quantization": options.quantization,
        "kv_cache_dtype": options.kv_cache_dtype,
        "device": options.device,
        "num_speculative_tokens": depth,
        "q_semantics": "dyadic24-standard-v1" if drafter else None,
        "rejection_sample_method": drafter.rejection_sample_method if drafter else None,
        "max_context": engine_core.max_context,
    }
    hashed_facts = {"chat_template": tokenizer.template_source, "suppress_tokens": model.description.suppressed_ids}
    hashed_facts["system_prompt"] = tokenizer.default_system_prompt
    facts |= {
        name: hashlib.sha256(repr(value).encode()).hexdigest()[:12] for name, value in hashed_facts.items() if value
    }
    return LoadedVerifier(
        engine,
        tokenizer,
        metrics,
        model_engine.source.name,
        facts,
        load_target,
        watch,
        group_facts=load_target.group_facts,
        image_encoder=settings.image_encoder,
    )


def _load_cuda_runner(
    pair: ModelPair, settings: SparkSettings, model: Target, parts: _WeightlessParts
) -> ModelRunner | None:
    """Return the runner that keeps a round on the GPU, or None for another engine."""
    if pair.engine.name != CUDA:
        return None
    from dspark_spark.cuda_runner.loading import load_runner

    max_prefill_tokens = settings.engine.max_num_batched_tokens
    drafting = settings.options.drafting
    try:
        return load_runner(
            model,
            pair.outline,
            parts.drafter,
            max_prefill_tokens,
            has_workers=parts.drafts is not None,
            favours_repetition=drafting.copy,
            shortlist=drafting.draft_shortlist,
        )
    except ModelConfigError as error:
        parts.close()
        failure = LocalDrafterError(str(error))
        failure.loaded_ranks = model if settings.group else None
        raise failure from None


def _with_pipeline_cache_limits(settings: SparkSettings) -> EngineSettings:
    """Return the engine's settings with the limits of the pipeline stages, if loading the target has measured those."""
    group = settings.group
    if group is None or isinstance(group, RankGroup) or group.cache_limits is None:
        return settings.engine
    return replace(settings.engine, cache_limits=group.cache_limits)


def _fit_to_gpu_ranks(settings: EngineSettings, model: PagedGroupTarget, shape: CacheShape) -> EngineSettings:
    """Return the engine's settings with a KV pool that every rank has the VRAM for. Raises UserError."""
    planned = shape._replace(max_context=settings.max_context)
    pool_tokens = model.fit_pool(planned, settings.max_num_batched_tokens)
    return replace(settings, kv_cache_tokens=pool_tokens) if pool_tokens < planned.kv_cache_tokens else settings


def _open_answer_memory(
    pair: ModelPair, settings: SparkSettings, lookup: PromptLookupSettings | None
) -> EarlierAnswers | None:
    """Open the memory of earlier answers, from which drafts are looked up. Return None if nothing may be remembered.

    A user who turns the prefix cache off may want requests to share nothing, so workers then remember only if asked to.
    """
    max_requests = pair.speculative.suffix_decoding_max_cached_requests
    remembering = settings.options.remembering
    folder = remembering.answers_folder
    is_asked = bool(remembering.remember_answers or folder or max_requests)
    if not (is_asked or settings.engine.enable_prefix_caching):
        return None
    memory = None
    if is_asked and lookup and lookup.searches_request_text and max_requests != 0:
        memory = AnswerMemory(max_requests)
    target = identify_target(pair.outline, settings.model.checkpoint_line) if folder else ""
    return EarlierAnswers(memory, pair.engine.description.vocab_size, folder, target)


def _estimate_wait_times(pair: ModelPair, settings: SparkSettings) -> ExpectedTimes:
    peer_wait_s = settings.options.decoding.draft_deadline_ms / 1000
    if pair.engine.options.rpc:
        from dspark.models.engines.llama_cpp.rpc.proxy import REPLY_TIMEOUT_S

        peer_wait_s = max(peer_wait_s, REPLY_TIMEOUT_S)
    return ExpectedTimes(pair.engine.weight_bytes(), peer_wait_s)


def _digest_for_prefix_files(pair: ModelPair) -> str:
    """Return the digest of every byte of the weights and of config.json, which names the prefix cache's files."""

    def digest(path: Path) -> str:
        files = [path / "config.json", *weight_files(path)] if path.is_dir() else gguf_paths(path)
        return file_digest(files, whole=True)

    return kept_files.read(pair.engine.source.path, digest)


def _connect_drafters(
    settings: SparkSettings, drafter: ResolvedDrafter, target_outline: TargetOutline, tokenizer: ChatTokenizer
) -> tuple[DraftLink | DraftPool, WorkersWatch | MemberSync | None]:
    options = settings.options
    maker = MemberMaker(
        target_outline,
        tokenizer,
        drafter,
        options.security,
        settings.engine.slots,
        options.decoding.draft_deadline_ms,
        options.link.allow_v1,
        settings.local_drafter if isinstance(settings.local_drafter, InProcessDrafter) else None,
        settings.model.checkpoint_line,
    )
    if settings.local_drafter or settings.list_paired_machines:
        return open_with_local_drafter(
            maker, settings.local_drafter, options.worker_addresses, settings.list_paired_machines
        )
    return open_links(maker, options.workers_file or options.worker_addresses)
