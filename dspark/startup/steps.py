"""Runs the steps of start-up: locate, describe, choose, fit, download and load.

The steps turn the user's `ModelOptions` into a loaded server. Each takes the previous step's result:

- locate (`dspark.targets.source`) finds the target's files, and gives a `LocatedTarget`.
- `describe` picks the first *engine* (a backend, such as llama.cpp) that accepts them, and gives a `DescribedTarget`.
- `choose` picks the drafter, and gives a `ModelPair`. `in_round` says whether that drafter needs a worker.
- `fit` gives a `MemoryPlan`, and drops an optional drafter that does not fit.
- `download` gives a `ModelPair` on whole files.
- load (`dspark_spark.build`) starts the local workers and the verifier.

Until `download`, only the headers of a hub model are on disk. So the user sees a refusal, or the memory plan, before
waiting for the weights.

A *companion* is a drafter's GGUF that is published beside the target's GGUF. If it fails in `fit` or `download`, the
next choice of a drafter replaces it. A `Footprint` lists the bytes that a model needs.
"""

from collections.abc import Callable, Iterator, Sequence
from copy import replace
from functools import cache, partial
from typing import TYPE_CHECKING, cast

from dspark.drafters.draft_window import max_cached_taps, max_running_taps
from dspark.drafters.mtp import companion
from dspark.drafters.on_llama_cpp.kind import GraphSpec
from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.description import ModelDescription
from dspark.models.engines import register
from dspark.models.engines.device import RPC
from dspark.models.engines.engine import CUDA, PACKED, ModelEngine, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.segments import FINAL_NORM
from dspark.process.installation import packages
from dspark.startup import admission, encoder_choice, in_round, memory
from dspark.startup.described_target import DescribedTarget
from dspark.startup.drafter_choice import ANY_COMPANION, CompanionTerms, describe_unused_companion
from dspark.startup.drafter_inputs import describe_inputs
from dspark.startup.encoder_choice import ChosenEncoder
from dspark.startup.layout import NO_DRAFTER, DrafterCost
from dspark.startup.memory_use import GIB, MARGIN_BYTES, MemoryAmount
from dspark.startup.pair import ModelPair, find_pair
from dspark.startup.plan import DrafterFallback, GpuLayers, MemoryPlan, make_plan
from dspark.startup.request import AUTO
from dspark.startup.settings import ModelOptions
from dspark.startup.speculative import SpeculativeConfig
from dspark.startup.worker_origin import WorkerOrigin
from dspark.targets.outline import SourceOutline
from dspark.targets.source import LocatedTarget

if TYPE_CHECKING:
    from dspark.models.engines.on_cuda.engine import CudaEngine

Say = Callable[[str], None]
"""A function that shows one line to the user."""

_BF16_BYTES = 2
_UNCACHED_CHAT_WARNING = "a long chat will be recomputed after a side request, such as one for its title"


def describe(located: LocatedTarget, options: ModelEngineOptions) -> DescribedTarget:
    """Choose the first engine that accepts the target's files. Raises ModelConfigError if none does."""
    with located.files.naming_repository_in_errors():  # instead of a temporary folder
        engine = register.choose(located.source, options)
        outline = SourceOutline(located.source, engine.description, awaited=located.files)
        if outline.gguf is not None and companion.is_companion(outline.gguf):
            raise ModelConfigError(f"{located.name} is an MTP head and no model: name its model, and this as --drafter")
        if not located.files.is_whole:
            outline.tokenizer()  # an unsupported tokenizer is refused now, and not after the download
    return DescribedTarget(located, engine, outline)


def choose(
    target: DescribedTarget,
    requested: SpeculativeConfig,
    say: Say,
    *,
    worker_origin: WorkerOrigin = WorkerOrigin.CALLER,
    local_workers: int = 0,
    terms: CompanionTerms = ANY_COMPANION,
) -> ModelPair:
    """Choose the target's drafter. `find_pair` explains the arguments."""
    with target.located.files.naming_repository_in_errors():
        pair = find_pair(target, requested, say, worker_origin=worker_origin, local_workers=local_workers, terms=terms)
    engine = pair.engine
    # llama.cpp keeps a snapshot of a recurrent state for each draft token, so knowing the number of drafts saves VRAM.
    if pair.drafter and engine.gpus and engine.description.verifies_separately:
        return replace(pair, target=describe(target.located, replace(engine.options, draft_depth=pair.drafter.depth)))
    return pair


def fit(
    pair: ModelPair,
    request: ModelOptions,
    say: Say,
    *,
    worker_options: ModelEngineOptions,
    worker_count: int,
    has_remote_workers: bool = False,
    device_count: int = 1,
    free: MemoryAmount | None = None,
    shares_gpu: bool = False,
) -> tuple[ModelPair, MemoryPlan]:
    """Plan the memory, and apply the plan's fallbacks to the pair. Raises UserError.

    `worker_count` local workers will run the drafter with `worker_options`. The ranks spread the target over
    `device_count` hosts or GPUs. `free` replaces this machine's free memory, to plan for another machine.
    With `shares_gpu`, a paged KV cache leaves VRAM to the models that start later.
    """
    is_this_machine = free is None
    if free is None:
        admit(pair.target, device_count)
    request = _adapt_request(request, pair.engine.description)
    caches_prefixes = request.enable_prefix_caching and pair.engine.description.copies_prefixes

    pair, workers = _measure_workers(pair, worker_options, 0 if pair.drafts_in_round else worker_count, say)
    target = pair.engine.footprint()
    if pair.engine.name == CUDA:  # plan rank 0's GPU, which also has the LM head, the sampler and the drafter
        target = cast("CudaEngine", pair.engine).rank_footprint(0)
        device_count = 1
    drafter_cost = _drafter_cost(pair, target, workers, device_count, caches_prefixes, has_remote_workers)
    if free is None:
        free = memory.memory_for([target, *workers], pair.engine.options.device, device_count)

    @cache
    def int8_target() -> DescribedTarget | None:
        return describe_with_int8_kv_cache(pair.target)

    def int8_footprint() -> Footprint | None:
        described_target = int8_target()
        return described_target.engine.footprint() if described_target else None

    plan_with = partial(make_plan, target, free, request, drafter_cost, int8_footprint)
    if pair.engine.name == CUDA:
        from dspark.startup.paged_plan import PagedServer, make_paged_plan

        server = PagedServer(
            vocab_size=pair.engine.description.vocab_size,
            depth=_count_max_drafts(pair),
            gpu_total_bytes=memory.free_memory(request.device, total=True) if is_this_machine else free.gpu_bytes,
            in_round_drafter=in_round.measure_drafter(pair, worker_options) if pair.drafts_in_round else None,
            shares_gpu=shares_gpu or has_remote_workers,  # such a worker may run on this GPU too
            has_ranks=pair.engine.options.ranks > 1,
        )
        workers = [server.in_round_drafter] if server.in_round_drafter else workers
        plan_with = partial(make_paged_plan, target, free, request, drafter_cost, server)
    encoder, plan = encoder_choice.place(pair.encoder, target, plan_with, say)
    if plan.drafter_fallback is DrafterFallback.PROMPT_LOOKUP and pair.companion_method:
        return fit(
            _choose_after_companion(pair, _explain_dropped_drafter(pair, workers), say),
            request,
            say,
            worker_options=worker_options,
            worker_count=worker_count,
            has_remote_workers=has_remote_workers,
            device_count=device_count,
            free=free,
        )
    pair = replace(pair, encoder=encoder)
    if plan.has_int8_kv_cache:
        quantised_target = int8_target()
        assert quantised_target is not None
        pair = replace(pair, target=quantised_target)
    pair = _apply_drafter_fallback(pair, plan.drafter_fallback, workers, say)
    if plan.missing_gpu_bytes and is_this_machine:
        raise _refuse_for_lack_of_vram(pair, plan, request, free, target.weight_bytes)
    _announce_plan(pair, plan, request, free, device_count, say)
    return pair, plan


def _apply_drafter_fallback(
    pair: ModelPair, fallback: DrafterFallback | None, workers: Sequence[Footprint], say: Say
) -> ModelPair:
    if fallback is DrafterFallback.REMOTE_ONLY:
        say("only other machines will draft, because a drafter here would take memory from the target")
        return replace(pair, drafts_locally=False)
    if fallback is DrafterFallback.PROMPT_LOOKUP:
        return pair.with_prompt_lookup(_explain_dropped_drafter(pair, workers), say)
    return pair


def _count_max_drafts(pair: ModelPair) -> int:
    lookup = pair.lookup_settings(beside_drafter=True)
    return max(pair.drafter.depth if pair.drafter else 0, lookup.depth if lookup else 0)


def _refuse_for_lack_of_vram(
    pair: ModelPair, plan: MemoryPlan, request: ModelOptions, free: MemoryAmount, weight_bytes: float
) -> UserError:
    """Return the error for a server with a paged KV cache that cannot start, with the remedies that apply."""
    needed_bytes = plan.peak_usage.gpu_bytes
    usable_gib = max(needed_bytes - plan.missing_gpu_bytes, 0) / GIB
    is_limited_by_share = request.gpu_memory_utilization is not AUTO and needed_bytes <= free.gpu_bytes
    can_shrink_to_fit = weight_bytes < free.gpu_bytes  # no option makes the weights smaller
    applies_by_remedy = {
        "raise --gpu-memory-utilization": is_limited_by_share,
        "lower --max-context": can_shrink_to_fit and request.max_context is not AUTO,
        "lower --slots": can_shrink_to_fit and request.slots is not AUTO,
        "give --num-speculative-tokens 0": can_shrink_to_fit and pair.drafter is not None and pair.drafts_locally,
        "lower --max-num-batched-tokens": can_shrink_to_fit,
        "try --engine torch with its smaller buffers": can_shrink_to_fit,
        "end what else uses the GPU": True,
        "take a smaller model or a checkpoint in FP8 or NVFP4": True,
        "split it over more GPUs with --tensor-parallel-size": True,
    }
    remedies = ", ".join(remedy for remedy, applies in applies_by_remedy.items() if applies)
    return UserError(
        f"{pair.target.located.name} needs {needed_bytes / GIB:.1f} GiB of VRAM for its weights, its buffers and a "
        f"context of {plan.shape.max_context:,} tokens, and may use {usable_gib:.1f} GiB of --device {request.device}: "
        f"{remedies}, or serve a GGUF after `{packages.install_remedy('llama')}`, which can leave layers in RAM"
    )


def _explain_ignored_share(engine: ModelEngine) -> str:
    if engine.options.device == "cpu" and not engine.gpus:
        return "the model runs on the CPU: give --device cuda"
    return f"the engine {engine.name} reserves no fixed share of the memory, and --kv-cache-tokens sizes its KV cache"


def _announce_plan(
    pair: ModelPair, plan: MemoryPlan, request: ModelOptions, free: MemoryAmount, device_count: int, say: Say
) -> None:
    awaits_nodes = _has_unmeasured_nodes(pair.engine, device_count)
    say(f"{plan}; these sizes will follow the other nodes' memory once that is measured" if awaits_nodes else str(plan))
    if plan.fits or not awaits_nodes:  # otherwise `Pipeline.choose_layers` warns if the nodes really are too small
        for warning in _list_warnings(pair, plan, request, free):
            say(f"warning: {warning}")


def plan_last_stage(
    pair: ModelPair, request: ModelOptions, worker_options: ModelEngineOptions, worker_count: int
) -> MemoryPlan:
    """Plan this machine as the smallest last pipeline stage, which has one layer, the LM head and the drafter.

    Its sizes are the most that the pair can get from other machines, however much memory they have.
    """
    from dspark.models.engines.packed.engine import PackedEngine

    engine = pair.engine
    assert isinstance(engine, PackedEngine)
    whole_footprint = engine.footprint()
    costs = engine.list_costs()
    last_layer = costs.layers[-1]
    stage_footprint = replace(
        whole_footprint,
        weight_bytes=costs.ends.weight_bytes + last_layer.weight_bytes,
        position_bytes=last_layer.position_bytes,
        slot_bytes=last_layer.slot_bytes,
        saved_state_bytes=whole_footprint.saved_state_bytes // len(costs.layers),
    )
    request = _adapt_request(request, engine.description)
    if request.prefix_cache_gib is not AUTO:  # that size is for all layers, and the first plan has it already
        request = replace(request, prefix_cache_gib=0.0)
    workers = []
    if pair.drafter is not None and pair.drafts_locally and worker_count:
        workers = [pair.drafter.config.footprint(worker_options)] * worker_count
    caches_prefixes = request.enable_prefix_caching and engine.description.copies_prefixes
    drafter_cost = _drafter_cost(pair, stage_footprint, workers, 1, caches_prefixes, has_remote_workers=False)
    free = memory.memory_for([stage_footprint, *workers], engine.options.device)
    return make_plan(stage_footprint, free, request, replace(drafter_cost, is_optional=False))


def _has_unmeasured_nodes(engine: ModelEngine, device_count: int) -> bool:
    """Return whether the target's layers will be divided by the memory of other nodes, which may have far more."""
    return engine.options.pipeline_stages > 1 and device_count > 1


def _measure_workers(
    pair: ModelPair, options: ModelEngineOptions, count: int, say: Say
) -> tuple[ModelPair, list[Footprint]]:
    """Return the pair and the footprint of each local worker. A drafter that no engine takes is replaced."""
    if pair.drafter is None or count == 0:
        return pair, []
    try:
        return pair, [pair.drafter.config.footprint(options)] * count
    except ModelConfigError as error:
        return _measure_workers(_replace_failed_drafter(pair, error, say), options, count, say)


def _choose_after_companion(pair: ModelPair, reason: str, say: Say) -> ModelPair:
    """Return the pair with the next choice of a drafter, and say for what `reason` its companion file is not used."""
    method = pair.companion_method
    assert method is not None
    say(describe_unused_companion(method, reason))
    requested = pair.speculative.model_copy(update={"model": None})
    terms = replace(pair.terms, refused_file=pair.companion_file)
    next_pair = choose(pair.target, requested, say, local_workers=pair.local_workers, terms=terms)
    return replace(next_pair, encoder=pair.encoder)


def _adapt_request(request: ModelOptions, description: ModelDescription) -> ModelOptions:
    """Rule out a prefix cache in RAM that the model cannot use, and an 8-bit KV cache that would harm it."""
    caches_prefixes = request.enable_prefix_caching and description.copies_prefixes
    has_ram_tier = caches_prefixes and (description.saves_prefixes or description.saves_states)
    if not has_ram_tier:
        request = replace(request, prefix_cache_gib=0.0)
    if description.has_uncentred_key_bias:
        request = replace(request, kv_cache_dtype="f16")
    return request


def _list_warnings(pair: ModelPair, plan: MemoryPlan, request: ModelOptions, free: MemoryAmount) -> Iterator[str]:
    description = pair.engine.description
    caches_prefixes = request.enable_prefix_caching and description.copies_prefixes
    if not plan.fits:
        yield _explain_lack_of_memory(pair, free)
    elif caches_prefixes and plan.shape.slots == 1 and not description.saves_prefixes:
        yield f"{_UNCACHED_CHAT_WARNING}, because this model's prefixes are cached only in slots: give --slots 2"
    elif caches_prefixes and not plan.keeps_chat_cached:
        yield _explain_uncached_chat(plan, request)
    if request.gpu_memory_utilization is not AUTO and pair.engine.name != CUDA:
        yield f"--gpu-memory-utilization is ignored: {_explain_ignored_share(pair.engine)}"
    if _has_experts_before_layers(plan, pair.engine.footprint()):
        yield "whole layers stay in RAM while experts take VRAM, which is slow: give a larger --n-cpu-moe"
    if description.has_uncentred_key_bias and pair.engine.options.kv_cache_dtype == "int8":
        yield (
            "--kv-cache-dtype int8 can make this model's answers clearly worse, because its keys have biases: "
            "leave it out unless you have checked the quality"
        )


def _explain_lack_of_memory(pair: ModelPair, free: MemoryAmount) -> str:
    explanation = (
        "the model does not fit the free memory with a full KV cache: free some memory, take a smaller file, or lower "
        "any --max-context, --slots, --n-gpu-layers or batch size that you gave"
    )
    if admission.could_map_experts(pair.engine, free.host_bytes - MARGIN_BYTES):
        return f"{explanation}; {admission.MMAP_REMEDY}"
    return explanation


def _explain_uncached_chat(plan: MemoryPlan, request: ModelOptions) -> str:
    if request.prefix_cache_gib is not AUTO or request.kv_cache_tokens is not AUTO:
        remedy = f"give --prefix-cache-gib {plan.needed_prefix_cache_gib:g}"
    else:
        remedy = "free some memory, take a smaller file, or give a shorter --max-context"
    if request.slots == 1:
        remedy += "; --slots 2 needs less"
    return (
        f"{_UNCACHED_CHAT_WARNING}, because the prefix cache has {plan.prefix_cache_gib:g} of the "
        f"{plan.needed_prefix_cache_gib:g} GiB that would keep it: {remedy}"
    )


def _has_experts_before_layers(plan: MemoryPlan, target: Footprint) -> bool:
    """Return whether a larger --n-cpu-moe, which the planner was not free to choose, would fit more layers."""
    layers = plan.gpu_layers
    if layers is None or target.offload is None or not layers.is_planned:
        return False
    planned_offload = replace(target.offload, layers=layers.offloaded, cpu_moe_layers=layers.cpu_moe_layers)
    is_local = all(gpu.backend != RPC for gpu in planned_offload.gpus)
    return is_local and layers.offloaded < layers.total and planned_offload.gpu_expert_bytes > 0


def _drafter_cost(
    pair: ModelPair,
    target: Footprint,
    workers: list[Footprint],
    device_count: int,
    caches_prefixes: bool,
    has_remote_workers: bool,
) -> DrafterCost:
    """Return what the pair's drafter costs on the target's machine.

    Workers and taps (the hidden states kept for the drafter) are not sharded, so the rank beside them needs memory for
    all of them. The planner sums memory over all ranks, and therefore they count once for each device.
    """
    if pair.drafter is None:
        return NO_DRAFTER
    spec = pair.drafter.config
    tap_bytes_per_token = 0 if pair.drafts_in_round else _BF16_BYTES * spec.tap_width
    if caches_prefixes:
        tap_bytes_per_token *= 2  # as many taps again are kept for finished requests
    if not target.on_gpu:
        tap_bytes_per_token *= device_count

    max_tap_tokens = None
    if spec.draft_window:
        max_tap_tokens = max_running_taps(spec, target.max_context)
        if caches_prefixes:  # average running and finished requests, since the bytes per token were doubled
            finished_tokens = max_cached_taps(spec, target.max_context, pair.engine.description.saves_states)
            max_tap_tokens = (max_tap_tokens + finished_tokens) // 2

    # The DSpark drafters that ship with dspark are tiny.
    is_worth_dropping = (
        pair.companion_method is not None or pair.in_process is not None or pair.drafter.is_autoregressive
    )
    return DrafterCost(
        workers=workers * device_count,
        tap_bytes_per_token=tap_bytes_per_token,
        max_tap_tokens=max_tap_tokens,
        is_optional=is_worth_dropping and not pair.is_named,
        is_target_specific=spec.tap_width > 0,
        is_in_target_file=pair.in_process is not None and pair.in_process.is_inside,
        has_remote_workers=has_remote_workers,
    )


def describe_with_int8_kv_cache(target: DescribedTarget) -> DescribedTarget | None:
    """Describe the target again with an 8-bit KV cache. Return None if it does not support such a cache."""
    engine = target.engine
    # Ranks and pipeline stages on other nodes have their own command lines, and would not learn of the change.
    if engine.options.process_count > 1 or not engine.dtype.startswith(PACKED):
        return None
    try:
        return describe(target.located, replace(engine.options, engine=engine.name, kv_cache_dtype="int8"))
    except ModelConfigError:
        return None


def _explain_dropped_drafter(pair: ModelPair, workers: Sequence[Footprint]) -> str:
    assert pair.drafter is not None
    name = "mtp" if FINAL_NORM in pair.drafter.config.target_layer_ids else pair.drafter.directory
    weight_gib = sum(worker.weight_bytes for worker in workers) / GIB
    invite = f"--invite --drafter {name}" if pair.companion_method and not pair.in_process else "--invite"
    return (
        f"the drafter ({weight_gib:.1f} GiB and its KV cache) would take memory from the target's layers or caches: "
        f"add {invite} to run it on a second machine, or insist with --drafter {name}"
    )


def admit(target: DescribedTarget, device_count: int = 1) -> None:
    """Refuse a hub model that could never fit, before its download. `fit` includes this check."""
    engine = target.engine
    if not (target.located.files.is_whole or _has_unmeasured_nodes(engine, device_count)):
        installed = memory.memory_for([engine.footprint()], engine.options.device, device_count, total=True)
        admission.admit(target, installed)


def download_target(target: DescribedTarget) -> DescribedTarget:
    """Download the target's weights, and describe it again from the complete files. Raises ModelConfigError."""
    if target.located.files.is_whole:
        return target
    target.located.download()
    return describe(target.located, target.engine.options)


def download(pair: ModelPair, say: Say, gpu_layers: GpuLayers | None = None) -> ModelPair:
    """Download all files, and return the pair ready to load with the plan's `gpu_layers`. Raises ModelConfigError."""
    while True:
        chosen_pair = pair
        pair = download_files(chosen_pair, say)
        if not has_new_drafter(pair, chosen_pair):
            return prepare_to_load(pair, say, gpu_layers)


def download_files(pair: ModelPair, say: Say) -> ModelPair:
    """Download the pair's files and check its companion file. Raises ModelConfigError.

    If that file fails, the result has the next choice, which is neither planned nor downloaded: see `has_new_drafter`.
    """
    pair = replace(pair, encoder=encoder_choice.download(pair.encoder, pair.engine.options, say))
    chosen_pair = pair
    spec = pair.drafter.config if pair.drafter else None
    is_pending_companion = isinstance(spec, GraphSpec) and spec.is_pending_companion
    # A drafter from another repository is downloaded first, because the hub is not asked once the target is complete.
    if spec and not is_pending_companion:
        try:
            spec.download()
        except ModelConfigError as error:
            pair = _replace_failed_drafter(pair, error, say)
    pair = replace(pair, target=download_target(pair.target))
    if pair.drafter is None or has_new_drafter(pair, chosen_pair):
        return pair
    try:
        if is_pending_companion:
            pair.drafter.config.download()
        if is_pending_companion or pair.target is not chosen_pair.target:
            pair = _read_drafter_again(pair)
        if pair.companion_method and pair.drafter and isinstance(pair.drafter.config, GraphSpec):
            pair.drafter.config.check_weights()
    except ModelConfigError as error:
        return _replace_failed_drafter(pair, error, say)
    return pair


def has_new_drafter(downloaded: ModelPair, chosen: ModelPair) -> bool:
    """Return whether `download_files` has put another drafter in the place of a companion file."""
    return downloaded.drafter is not None and downloaded.terms.refused_file != chosen.terms.refused_file


def prepare_to_load(pair: ModelPair, say: Say, gpu_layers: GpuLayers | None) -> ModelPair:
    """Give the engine of a downloaded pair the options with which it loads, and say what its drafter gets."""
    pair = _try_chosen_drafter(pair, say)
    if drafter := pair.drafter:
        for line in describe_inputs(drafter.config, pair.outline, pair.engine, drafter.tap_streams):
            say(line)
    if gpu_layers:
        pair.engine.options = _apply_gpu_layers(pair.engine, gpu_layers)
    if pair.in_process and pair.in_process.is_inside:
        pair.engine.options = replace(pair.engine.options, with_head=True)
    if isinstance(pair.encoder, ChosenEncoder):
        pair.engine.options = replace(pair.engine.options, with_images=True)
    return pair


def _try_chosen_drafter(pair: ModelPair, say: Say) -> ModelPair:
    """Replace a chosen drafter on which llama.cpp aborts, since in the target's process that would end the server."""
    if pair.in_process and not pair.is_named:
        try:
            pair.in_process.try_pass()
        except ModelConfigError as error:
            return pair.with_prompt_lookup(str(error), say)
    return pair


def _apply_gpu_layers(engine: ModelEngine, planned: GpuLayers) -> ModelEngineOptions:
    """Return the engine's options with the planner's choices added."""
    # A number that the user gave may be larger, to include the experts of an MTP head.
    options = replace(engine.options, n_cpu_moe=max(engine.options.n_cpu_moe, planned.cpu_moe_layers))
    if planned.is_planned:
        options = replace(options, n_gpu_layers=planned.offloaded)
    if planned.micro_batch_tokens > engine.footprint().micro_batch_tokens:
        options = replace(options, ubatch_size=planned.micro_batch_tokens)
    return options


def _read_drafter_again(pair: ModelPair) -> ModelPair:
    """Read the drafter from complete files, since it was read from headers alone. Raises ModelConfigError.

    Qwen's MTP head in a file of its own is downloaded only now.
    """
    assert pair.drafter is not None
    speculative = pair.speculative
    if pair.companion_method:  # it may have fewer drafts than the user asked for
        speculative = speculative.model_copy(update={"num_speculative_tokens": pair.drafter.depth})
    reread_pair = find_pair(
        pair.target, speculative, lambda line: None, worker_origin=WorkerOrigin.USER, local_workers=pair.local_workers
    )
    return replace(pair, drafter=reread_pair.drafter)


def _replace_failed_drafter(pair: ModelPair, error: ModelConfigError, say: Say) -> ModelPair:
    """Take the next choice after a companion file, and prompt lookup after any other drafter that dspark has chosen.

    Raise the error if the user named this drafter.
    """
    if pair.is_named:
        raise error
    if pair.companion_method:
        return _choose_after_companion(pair, str(error), say)
    return pair.with_prompt_lookup(str(error), say)
