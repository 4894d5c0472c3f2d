"""Estimates the memory of a drafter on llama.cpp, places its weights on a device, and loads it.

A drafter runs in a process of its own, or *beside* the target in the server. It is *inside* the target if its weights
are in the target's GGUF, and it *borrows* the target's embedding and LM head if its file has none. A *cell* is the KV
entry of one position. The *assistant* is Gemma 4's drafter.
"""

import re
from collections.abc import Sequence
from copy import replace
from typing import TYPE_CHECKING, NamedTuple, cast

from dspark.drafters.kind import Drafter, LoadSettings
from dspark.drafters.mtp.drafter import MtpDrafter
from dspark.drafters.mtp.kind import STOP_BELOW
from dspark.drafters.on_llama_cpp import standalone, top_k
from dspark.drafters.on_llama_cpp.assistant import LlamaAssistantDrafter
from dspark.drafters.on_llama_cpp.blocks import LlamaBlockDrafter, block_size
from dspark.drafters.on_llama_cpp.chained import EagleDrafter, EagleNetwork, HeadDrafter, HeadNetwork
from dspark.drafters.on_llama_cpp.graph import EMBEDDING, LM_HEAD, MAX_PASSES, LlamaDrafterGraph, LlamaDrafterType
from dspark.drafters.small_model.drafter import GPU_PREFILL_CHUNK_TOKENS
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import AUTO_LAYERS, ModelEngine, ModelEngineOptions
from dspark.models.engines.footprint import (
    DEFAULT_MICRO_BATCH_TOKENS,
    PLANNED,
    Footprint,
    Offload,
    OffloadedPart,
    Planned,
)
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.engine import select_gpus
from dspark.models.engines.llama_cpp.indexer_slots import INDEXER_ARCHITECTURES
from dspark.models.engines.llama_cpp.setup import EXPERTS_PATTERN, LlamaLoadSettings
from dspark.native import step_library
from dspark.targets.outline import TargetOutline

if TYPE_CHECKING:
    from dspark.models.engines.llama_cpp.target import LlamaCppTarget

_BATCH_TOKENS_WITH_LOGITS = 128
"""The batch size for a graph that computes logits for every token. A GPU reserves memory for all of them."""
_ASSISTANT_BATCH_TOKENS = 32
"""The assistant's batch size. It needs only one token for each request.

The masks and scores of each further token would take memory for every cell of the target's KV cache.
"""
_SPARE_CELLS = 96
"""The KV cells of each slot beyond its context: for a block, or for the drafts that `ModelContexts` allows."""
_VRAM_OVERHEAD_SHARE = 0.25
"""The fraction of the usual VRAM overhead that a drafter in the target's process needs.

It needs no second driver context, and only the buffers of a few layers.
"""
_EXPERT_TENSOR_NAME = re.compile(rf"blk\.(\d+)\.{EXPERTS_PATTERN}")


class _Sizes(NamedTuple):
    """The `HeadSizes` that an `MtpDrafter` needs."""

    residual_width: int
    vocab_size: int
    experts: object


def is_inside(graph: LlamaDrafterGraph, target: ModelEngine | TargetOutline) -> bool:
    """Return whether the drafter is in the target's GGUF."""
    path = target.source.path if isinstance(target, ModelEngine) else getattr(target, "path", None)
    return path is not None and path.resolve() == graph.file.path.resolve()


def setup_of(options: ModelEngineOptions) -> LlamaLoadSettings:
    """Return llama.cpp's load settings for the drafter.

    `--kv-cache-dtype` and `--tensor-split` apply only to the target. A drafter is entirely on one device.
    """
    draft_options = replace(options, kv_cache_dtype="auto", tensor_split="", with_head=True)
    gpu_layers = 0 if options.n_gpu_layers == 0 else -1  # -1 offloads all layers
    return replace(LlamaLoadSettings.of(draft_options, step_library.threads()), gpu_layers=gpu_layers)


def _max_batch_tokens(graph: LlamaDrafterGraph) -> int:
    """Return the maximum number of tokens in one pass of the drafter."""
    if not graph.in_passes:
        return max(_BATCH_TOKENS_WITH_LOGITS, block_size(graph))
    by_form = {LlamaDrafterType.HEAD: DEFAULT_MICRO_BATCH_TOKENS, LlamaDrafterType.ASSISTANT: _ASSISTANT_BATCH_TOKENS}
    return by_form.get(graph.drafter_type, _BATCH_TOKENS_WITH_LOGITS)


def footprint(
    graph: LlamaDrafterGraph, options: ModelEngineOptions, beside: ModelEngine | None, embedding_bytes: int
) -> Footprint:
    """Return the drafter's memory needs.

    `beside` is the target's engine if the drafter shares its process. Otherwise, or if the target has a Hadamard
    rotation, the drafter needs a copy of each borrowed matrix, which counts as `embedding_bytes`.
    """
    is_inside_target = beside is not None and is_inside(graph, beside)
    tensor_bytes = graph.tensor_bytes(only_blocks=is_inside_target)
    if beside is None or standalone.borrows_rotated_matrices(graph, beside.source):
        tensor_bytes |= dict.fromkeys(graph.borrowed_tensors, embedding_bytes)
    cpu_moe_layers = beside.options.n_cpu_moe if beside and is_inside_target else options.n_cpu_moe
    host_tensors = [
        name for name in tensor_bytes if (match := _EXPERT_TENSOR_NAME.match(name)) and int(match[1]) < cpu_moe_layers
    ]
    embedding_is_lm_head = graph.is_head and LM_HEAD not in tensor_bytes
    if not embedding_is_lm_head:
        host_tensors.append(EMBEDDING)
    offloaded = OffloadedPart(sum(size for name, size in tensor_bytes.items() if name not in host_tensors), 1)
    gpus = beside.gpus if beside else select_gpus(options)[-1:]
    # To the planner, the whole drafter is a single layer.
    gpu_layers: int | Planned
    if is_inside_target:
        gpu_layers = 1
    elif options.n_gpu_layers in (None, AUTO_LAYERS):
        gpu_layers = PLANNED
    else:
        gpu_layers = 0 if options.n_gpu_layers == 0 else 1
    position_bytes = graph.position_bytes(setup_of(options))
    target_counts_weights = is_inside_target and not gpus
    return Footprint(
        max_context=graph.max_context,
        weight_bytes=0 if target_counts_weights else sum(tensor_bytes.values()),
        position_bytes=position_bytes,
        slot_bytes=_SPARE_CELLS * position_bytes,
        has_kv_pool=True,
        cache_is_cleared=True,
        score_bytes=4 * _max_batch_tokens(graph) * graph.heads if options.flash_attn == "off" else 0,
        vram_overhead_share=_VRAM_OVERHEAD_SHARE / len(gpus) if beside and gpus else 1,
        offload=Offload(gpus, [OffloadedPart(), offloaded], gpu_layers) if gpus else None,
    )


def load(graph: LlamaDrafterGraph, target: TargetOutline, loading: LoadSettings) -> Drafter:
    """Load the drafter's weights, and create its context. Raises ModelConfigError."""
    model = _load_model(graph, target, loading)
    slots = loading.slots
    beside = loading.colocated_target
    target_context = beside.cache.context if beside else None
    max_tokens = _max_batch_tokens(graph)
    stop_below = loading.stop_below
    if stop_below is None:
        # Drafts that stop early are padded, which the server understands only from a drafter that taps the final norm.
        stop_below = STOP_BELOW if graph.is_head else 0.0
    if graph.drafter_type is LlamaDrafterType.ASSISTANT:
        assert beside is not None
        assert target_context is not None
        context = _new_head_context(model, beside.cache.slots, target_context.cells, max_tokens, target_context)
        # Otherwise the prefill of Gemma 4 E2B or E4B would run all layers instead of half of them.
        target_context.taps_only_outputs = True
        return LlamaAssistantDrafter(context, beside, graph.vocab_size, stop_below)
    all_slots_tokens = slots * loading.max_context
    kv_cells = min(all_slots_tokens, loading.kv_cache_tokens or all_slots_tokens) + slots * _SPARE_CELLS
    if not graph.in_passes:
        is_causal = bool(graph.metadata("attention.causal", False))
        context = library.DraftContext(
            model, slots, kv_cells, max_tokens=max_tokens, is_causal=is_causal, target=target_context
        )
        return LlamaBlockDrafter(context, graph)
    expert_tensor_name = next(filter(_EXPERT_TENSOR_NAME.match, graph.tensor_bytes()), None)
    sizes = _Sizes(graph.tap_width, graph.vocab_size, expert_tensor_name)
    slot_length = loading.max_context + MAX_PASSES
    shortlist = 0  # These drafters compute logits for the whole vocabulary.
    drafter: MtpDrafter
    if graph.drafter_type is LlamaDrafterType.EAGLE:
        context = library.DraftContext(model, slots + 1, kv_cells, max_tokens=max_tokens, target=target_context)
        eagle = EagleNetwork(context, encoder_sequence=slots)
        drafter = EagleDrafter(eagle, sizes, slots, slot_length, stop_below, shortlist, loading.kv_cache_tokens)
    else:
        context = _new_head_context(model, slots, kv_cells, max_tokens)
        can_share_prefixes = graph.architecture not in INDEXER_ARCHITECTURES
        network = HeadNetwork(context, len(graph.blocks), can_share_prefixes=can_share_prefixes)
        drafter = HeadDrafter(
            context, network, sizes, slots, slot_length, stop_below, shortlist, loading.kv_cache_tokens
        )
    # The drafter prefills one slice for each pass of the target, so a slice must be as long as the target's chunk.
    if beside:
        target_setup = cast("LlamaCppTarget", beside.target).model.setup
        drafter.prefill_chunk_tokens = max(GPU_PREFILL_CHUNK_TOKENS, target_setup.micro_batch_tokens)
    elif model.on_gpu:
        drafter.prefill_chunk_tokens = GPU_PREFILL_CHUNK_TOKENS
    return drafter


def _new_head_context(
    model: library.LlamaWeights, slots: int, cells: int, max_tokens: int, target: library.LlamaContext | None = None
) -> library.DraftContext:
    context = library.DraftContext(model, slots, cells, max_tokens=max_tokens, is_head=True, target=target)
    if top_k.should_select(model):
        context.select_top_k(top_k.TOP_K)
    return context


def _load_model(graph: LlamaDrafterGraph, target: TargetOutline, loading: LoadSettings) -> library.LlamaWeights:
    """Load the drafter's weights. A separate file's weights go to the device that has the target's LM head."""
    setup = setup_of(loading.options)
    beside = loading.colocated_target
    target_model = cast("LlamaCppTarget", beside.target).model if beside else None
    if target_model is not None and is_inside(graph, target):
        return target_model.with_cache_types(setup)
    gpus: Sequence[EngineDevice] = ()
    if setup.gpu_layers:
        gpus = target_model.gpus[-1:] if target_model else select_gpus(loading.options)[-1:]
    can_borrow = beside is not None and not standalone.borrows_rotated_matrices(graph, target)
    if not graph.includes_target and (can_borrow or not graph.borrowed_tensors):
        return library.LlamaWeights(graph.file.path, setup, gpus)
    with standalone.temporary_gguf(graph, target) as path:
        # `in_huge_pages` reads the file instead of mapping it, so the file can be deleted.
        return library.LlamaWeights(path, setup, gpus, in_huge_pages=True)
