"""Turns the requested `ModelOptions` into a `ResolvedModel`: the backend, the drafter and every cache size decided.

`dspark.startup.steps` has the steps. Every function here raises UserError for a request that cannot be met.

A target's *engine* is the backend that computes it, and a `ModelPair` is a target with its drafter. Paired machines may
later compute parts of the target, which frees memory here. So a server that expects guests builds its engine for the
`largest` cache sizes, and limits it to the smaller `planned` sizes until they join.
"""

from copy import replace
from dataclasses import fields
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct, field

from dspark.app.console import say
from dspark.app.options import conflicts
from dspark.app.serving import common_kv, host_share, pinned_names, process_setup
from dspark.errors import UserError
from dspark.images.interface import ImageEncoder, NoImageEncoder
from dspark.models.engines.engine import CUDA, TORCH, ModelEngine
from dspark.process.installation import packages
from dspark.process.memory import garbage
from dspark.startup.cache_limits import NO_LIMITS, UNLIMITED, CacheLimits
from dspark.startup.request import AUTO, given_or
from dspark.startup.settings import ModelOptions
from dspark.startup.worker_origin import WorkerOrigin

if TYPE_CHECKING:
    from dspark.app.serving.placement import RankPlacement
    from dspark.startup.described_target import DescribedTarget
    from dspark.startup.memory_use import CacheShape, MemoryAmount
    from dspark.startup.pair import ModelPair
    from dspark.startup.plan import GpuLayers, MemoryPlan
    from dspark.startup.stage_caches import CacheSizes


class ResolvedModel(Struct, frozen=True, kw_only=True):
    """A target and its drafter, with the engine and every size decided."""

    requested: ModelOptions
    pair: ModelPair
    shape: CacheShape
    prefix_cache_gib: float
    gpu_layers: GpuLayers | None
    """The target's layers on GPUs, or None if its engine cannot divide them."""
    draft_gpu_layers: GpuLayers | None
    image_encoder: ImageEncoder = field(default_factory=NoImageEncoder)
    cache_limits: CacheLimits = NO_LIMITS
    """The cache limits until other machines join, if `shape` and `prefix_cache_gib` were enlarged for them."""

    @property
    def kv_cache_tokens(self) -> int | None:
        """The bound on the tokens of all slots together, or None if every slot can fill its context."""
        return self.shape.kv_cache_tokens if self.shape.is_pool_shared else None

    @property
    def largest(self) -> CacheLimits:
        """The cache sizes for which the engine is built."""
        kv_cache_tokens = self.kv_cache_tokens or self.shape.slots * self.shape.max_context
        return CacheLimits(
            self.shape.max_context, kv_cache_tokens, int(self.prefix_cache_gib * 2**30), self.shape.slots
        )

    @property
    def planned(self) -> CacheLimits:
        """The cache sizes that fit the memory at the start."""
        return CacheLimits(*map(min, self.cache_limits, self.largest, strict=True))

    @property
    def cache_sizes(self) -> CacheSizes:
        """The range of cache sizes from which to choose when pipeline stages join or leave."""
        from dspark.startup.layout import MIN_CONTEXT_TOKENS
        from dspark.startup.memory_use import CacheShape
        from dspark.startup.stage_caches import CacheSizes

        planned = self.planned
        shortest_tokens = min(planned.max_context, MIN_CONTEXT_TOKENS)
        return CacheSizes(
            smallest=CacheShape(given_or(self.requested.slots, 1), shortest_tokens, shortest_tokens),
            preferred=CacheShape(planned.slots, planned.max_context, planned.kv_cache_tokens),
            planned=planned,
            largest=self.largest,
        )

    @property
    def child_options(self) -> ModelOptions:
        """The options that make a local worker or another rank use these sizes instead of choosing its own."""
        options = replace(
            process_setup.pin_runtime(self.requested),
            target=pinned_names.of_target(self.pair.target.located),
            slots=self.shape.slots,
            max_context=self.shape.max_context,
            kv_cache_tokens=AUTO if self.kv_cache_tokens is None else self.kv_cache_tokens,
            kv_cache_dtype=self.pair.engine.options.kv_cache_dtype,
            prefix_cache_gib=self.prefix_cache_gib,
        )
        if self.draft_gpu_layers and self.draft_gpu_layers.is_planned:
            return replace(options, n_gpu_layers_draft=self.draft_gpu_layers.offloaded)
        return options


def describe(options: ModelOptions, place: RankPlacement | None = None) -> DescribedTarget:
    """Locate the target and choose its engine, without downloading its weights."""
    with garbage.importing():
        from dspark.startup import image_limits, steps
        from dspark.targets.source import locate

    _refuse_contradictions(options)
    engine_options = replace(process_setup.engine_options(options), role="verifier")
    if place and place.is_pipeline:
        engine_options = replace(engine_options, pipeline_stages=place.size)
    elif place:
        engine_options = replace(engine_options, ranks=place.size)
    if not options.no_mmproj:
        engine_options = replace(engine_options, image_span_tokens=image_limits.count_span_tokens(options))
    target = steps.describe(locate(options.target, options.digest_whole_files), engine_options)
    if target.engine.name in (CUDA, TORCH):  # a missing torch is reported now, and not after the download
        chosen_by = f"--engine {options.engine}, --device {options.device}, {engine_options.dtype}"
        packages.need_torch(f"{options.target} ({target.engine.choice_reason or chosen_by})", options.device)
    return target


def _refuse_contradictions(options: ModelOptions) -> None:
    conflicts.check({option.name: getattr(options, option.name) for option in fields(options)})
    if options.image_min_tokens and options.image_max_tokens and options.image_min_tokens > options.image_max_tokens:
        raise UserError(
            f"--image-min-tokens {options.image_min_tokens} is more than --image-max-tokens "
            f"{options.image_max_tokens}: lower the first, or raise the second"
        )
    max_context = given_or(options.max_context, 0)
    if given_or(options.kv_cache_tokens, max_context) < max_context:
        raise UserError(
            f"--kv-cache-tokens {options.kv_cache_tokens} cannot hold one request of full length: "
            f"give at least {max_context}, or a smaller --max-context"
        )


def resolve(
    options: ModelOptions,
    target: DescribedTarget,
    speculative: str,
    place: RankPlacement | None = None,
    *,
    workers: int = 0,
    worker_origin: WorkerOrigin = WorkerOrigin.CALLER,
    has_remote_workers: bool = False,
    draft_shortlist: int | None = None,
    draft_block_size: int | None = None,
    has_guests: bool = False,
    free: MemoryAmount | None = None,
    has_paired_rank: bool = False,
    may_get_stages: bool = False,
    worker_only_option: str | None = None,
    shares_gpu: bool = False,
) -> ResolvedModel:
    """Choose the drafter and the image encoder, plan the memory, and download all of them.

    Args:
        workers: the number of local workers.
        has_remote_workers: whether other machines can draft if the local workers do not fit.
        has_guests: whether machines may join. This rules out some drafters, and so may `draft_block_size`.
        free: the memory to plan for instead of this machine's, because guests compute parts of the target.
        has_paired_rank: whether a guest computes as a tensor-parallel rank, and not as a pipeline stage.
        may_get_stages: whether guests become pipeline stages whenever they join, so that the caches can grow.
        worker_only_option: an option of the user for which the drafter needs a worker.
        shares_gpu: whether other models may be loaded on the same GPU later.
    """
    from dspark.startup import encoder_choice, in_round, steps
    from dspark.startup.drafter_choice import CompanionTerms
    from dspark.startup.speculative import parse

    llama_worker_count = workers if draft_shortlist is None else 0  # llama.cpp cannot draft from a shortlist
    worker_options = process_setup.draft_engine_options(options)
    companion_terms = CompanionTerms(worker_options, draft_block_size, has_guests)
    pair = steps.choose(
        target,
        parse(speculative),
        say,
        worker_origin=worker_origin,
        local_workers=llama_worker_count,
        terms=companion_terms,
    )
    pair = in_round.place_drafter(
        pair,
        worker_options,
        say,
        worker_count=workers,
        has_remote_workers=has_remote_workers,
        worker_only_option=worker_only_option,
    )
    encoder = encoder_choice.choose(target, options, say, has_paired_rank=has_paired_rank)
    pair = replace(pair, encoder=encoder)
    while True:  # a download can change the drafter, which then needs a new plan
        model = fit(options, pair, place, workers, has_remote_workers, free, shares_gpu)
        pair = steps.download_files(model.pair, say)
        if not steps.has_new_drafter(pair, model.pair):
            break
    has_other_nodes = place is not None and place.is_pipeline and place.local_size < place.size
    if free is not None or has_other_nodes:
        model = _allow_growth(replace(model, pair=pair), workers, options)
    elif may_get_stages:
        model = _allow_preferred_context(replace(model, pair=pair), workers)
    pair = steps.prepare_to_load(pair, say, model.gpu_layers)
    return replace(model, pair=pair, image_encoder=encoder_choice.open_encoder(pair.encoder, pair.engine, say))


def _allow_growth(model: ResolvedModel, worker_count: int, options: ModelOptions) -> ResolvedModel:
    """Return the model with the largest sizes that other machines could allow. The planned ones become its limits."""
    from dspark.startup import steps
    from dspark.startup.memory_use import CacheShape

    if not model.pair.engine.supports_pipeline_parallel:
        return model
    worker_options = process_setup.draft_engine_options(options)
    try:
        plan = steps.plan_last_stage(model.pair, options, worker_options, worker_count)
    except UserError:  # this machine is too small for the drafter's cache, whatever the others have
        return model
    planned_limits = model.planned
    shape = CacheShape(
        slots=max(planned_limits.slots, plan.shape.slots),
        max_context=max(planned_limits.max_context, min(plan.shape.max_context, _find_common_context(model))),
        kv_cache_tokens=max(planned_limits.kv_cache_tokens, plan.shape.kv_cache_tokens),
    )
    return replace(
        model,
        shape=shape,
        prefix_cache_gib=max(model.prefix_cache_gib, plan.prefix_cache_gib),
        cache_limits=planned_limits,
    )


def _find_common_context(model: ResolvedModel) -> int:
    """Return the context beyond which a replica would differ from the others of its endpoint."""
    advice = common_kv.ReplicaKvAdvice.read()
    if advice.settings is not None:
        return advice.settings.context_tokens
    return model.shape.max_context if advice.peer_urls else UNLIMITED  # the plan has taken those peers' context


def _allow_preferred_context(model: ResolvedModel, worker_count: int) -> ResolvedModel:
    """Let guests lengthen the short context of a model that fits this machine, up to the preferred length."""
    from dspark.startup.layout import PREFERRED_CONTEXT_TOKENS

    options = model.requested
    engine = model.pair.engine
    kv_cache_tokens = min(given_or(options.kv_cache_tokens, PREFERRED_CONTEXT_TOKENS), PREFERRED_CONTEXT_TOKENS)
    preferred_context = min(kv_cache_tokens, engine.description.max_context)
    if options.max_context is not AUTO or model.shape.max_context >= preferred_context:
        return model
    return _allow_growth(model, worker_count, replace(options, kv_cache_tokens=kv_cache_tokens))


def fit(
    options: ModelOptions,
    pair: ModelPair,
    place: RankPlacement | None = None,
    workers: int = 0,
    has_remote_workers: bool = False,
    free: MemoryAmount | None = None,
    shares_gpu: bool = False,
) -> ResolvedModel:
    """Plan the memory for a pair and its local `workers`. The parameters are as in `resolve`."""
    from dspark.startup import steps

    advice = common_kv.ReplicaKvAdvice.read()
    # A preallocated KV cache takes its RAM while the predecessor still runs, which is safe only if it is no larger.
    can_inherit_ram = advice.predecessor_ram_bytes and (advice.binding_for or pair.engine.footprint().cache_grows)
    inherited_bytes = advice.predecessor_ram_bytes if can_inherit_ram else 0

    def make_plan(pair: ModelPair, request: ModelOptions, say: steps.Say) -> tuple[ModelPair, MemoryPlan]:
        fit_pair = partial(
            steps.fit,
            pair,
            request,
            say,
            worker_options=process_setup.draft_engine_options(options),
            worker_count=workers,
            has_remote_workers=has_remote_workers,
            device_count=place.device_count(options.device) if place else 1,
            free=free,
            shares_gpu=shares_gpu or host_share.count_replicas() > 1,
        )
        return host_share.plan_within_share(fit_pair, pair.engine, inherited_bytes)

    fitted_pair, plan = common_kv.plan_like_peers(make_plan, pair, options, advice)
    return ResolvedModel(
        requested=options,
        pair=fitted_pair,
        shape=plan.shape,
        prefix_cache_gib=plan.prefix_cache_gib,
        gpu_layers=plan.gpu_layers,
        draft_gpu_layers=plan.draft_gpu_layers,
    )


def open_engine(options: ModelOptions, place: RankPlacement | None = None) -> ModelEngine:
    """Download the target and return its engine, without a drafter or a plan, as a rank above 0 needs it."""
    from dspark.startup import steps

    target = describe(options, place)
    steps.admit(target, place.device_count(options.device) if place else 1)
    return steps.download_target(target).engine


def announce_loading(model: ResolvedModel) -> None:
    """Tell the user which engine will compute the target, where, and what it cannot cache."""
    requested = model.requested
    engine = model.pair.engine
    details = [f"{engine.name} engine"]
    if engine.dtype != "packed":  # that is the default, and means the weights as the file stores them
        details.append(engine.dtype)
    if requested.quantization != "none":
        details.append(f"quantised to {requested.quantization}")
    offload = engine.footprint().offload if engine.gpus else None
    if offload:
        gpu_names = " and ".join(gpu.name for gpu in offload.gpus)
        details.append(f"{offload.gpu_layers} of {offload.total_layers} layers on {gpu_names}")
    elif engine.options.device != "cpu":
        details.append(f"on {engine.options.device}")
        if engine.name in (CUDA, TORCH):
            import torch  # the memory plan has imported it

            details.append(torch.cuda.get_device_name(engine.options.device))
    if model.pair.drafts_in_round:
        details.append("the drafter inside the round")
    if engine.options.pipeline_stages > 1:
        details.append(f"{engine.options.pipeline_stages} pipeline stages")
    threads = engine.options.threads
    details.append("1 CPU thread" if threads == 1 else f"{threads} CPU threads")
    say(f"loading the model {model.pair.target.located.name!r} ({', '.join(details)})")

    if requested.enable_prefix_caching and not engine.description.copies_prefixes:
        say(f"no prefix is cached, since the engine {engine.name} cannot copy this model's KV cache")
    elif requested.enable_prefix_caching and not engine.description.saves_prefixes:
        say(f"prefixes are cached in the slots only, since the engine {engine.name} cannot save this model's KV cache")
