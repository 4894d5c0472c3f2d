"""From a `Graph` to a `Drafter`: where its weights go, what they take there, and its context."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, cast

from dspark.drafters.kind import Drafter, Loading
from dspark.drafters.mtp.drafter import MtpDrafter
from dspark.drafters.mtp.kind import STOP_BELOW
from dspark.drafters.on_llama_cpp import own_file
from dspark.drafters.on_llama_cpp.assistant import Assistant
from dspark.drafters.on_llama_cpp.blocks import BlockDrafter, block_rows
from dspark.drafters.on_llama_cpp.chained import EagleDrafter, EagleNetwork, HeadNetwork
from dspark.drafters.on_llama_cpp.graph import EMBEDDING, LAST_MATRIX, MOST_PASSES, Form, Graph
from dspark.drafters.small_model.drafter import GPU_SLICE
from dspark.models.config import RING_ROWS
from dspark.models.engines.device import Device
from dspark.models.engines.engine import AUTO_LAYERS, ModelEngine, Options
from dspark.models.engines.footprint import Footprint, Offload, Part
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.engine import WITH_INDEXERS, gpus_of
from dspark.models.engines.llama_cpp.setup import Setup
from dspark.native import step_library
from dspark.targets.outline import TargetOutline

if TYPE_CHECKING:
    from dspark.models.engines.llama_cpp.target import LlamaCppTarget

_ROWS_WITH_LOGITS = 128
"""Of a pass, where a graph computes the logits of every row: a GPU sets memory aside for them."""
_ASSISTANT_ROWS = 32
"""It has one for each request. Masks and scores for more would take memory for every cell of the target's cache."""
_SPARE_CELLS = 96
"""Of each slot, beyond its context: for a block, or for what `ModelContexts` allows a line of drafts."""
_MARGINS = 0.25
"""In the target's process there is no second driver context, and only the buffers of a few layers."""
_EXPERTS = re.compile(r"blk\.(\d+)\.ffn_(up|down|gate|gate_up)_(ch|)exps")


class _Sizes(NamedTuple):
    """A `HeadSizes`."""

    hidden_size: int
    vocab_size: int
    experts: object


def is_inside(graph: Graph, target: ModelEngine | TargetOutline) -> bool:
    """Whether it lies in the target's own file."""
    path = target.source.path if isinstance(target, ModelEngine) else getattr(target, "path", None)
    return path is not None and path.resolve() == graph.file.path.resolve()


def setup_of(options: Options) -> Setup:
    """`--kv-cache-dtype` and the shares of the GPUs are the target's. All of a drafter is on one device."""
    own = replace(options, kv_cache_dtype="auto", tensor_split="", with_head=True)
    return replace(Setup.of(own, step_library.threads()), gpu_layers=0 if options.n_gpu_layers == 0 else -1)


def _rows(graph: Graph) -> int:
    """The most of one pass."""
    if not graph.in_passes:
        return max(_ROWS_WITH_LOGITS, block_rows(graph))
    return {Form.HEAD: RING_ROWS, Form.ASSISTANT: _ASSISTANT_ROWS}.get(graph.form, _ROWS_WITH_LOGITS)


def footprint(graph: Graph, options: Options, beside: ModelEngine | None, ends_bytes: int) -> Footprint:
    """beside: the target, where the drafter shares its process. ends_bytes: of each matrix that the file lacks."""
    inside = beside is not None and is_inside(graph, beside)
    sizes = graph.tensor_bytes(only_blocks=inside) | dict.fromkeys(() if beside else graph.lacks, ends_bytes)
    on_host = beside.options.n_cpu_moe if beside and inside else options.n_cpu_moe
    stay = [name for name in sizes if (found := _EXPERTS.match(name)) and int(found[1]) < on_host]
    stay += [EMBEDDING] * (EMBEDDING in sizes and (LAST_MATRIX in sizes or not graph.is_head))
    whole = Part(sum(size for name, size in sizes.items() if name not in stay), 1)
    gpus = beside.gpus if beside else gpus_of(options)[-1:]
    is_open = options.n_gpu_layers in (None, AUTO_LAYERS)
    layers = 1 if inside else None if is_open else int(options.n_gpu_layers != 0)
    position_bytes = graph.position_bytes(setup_of(options))
    return Footprint(
        max_context=graph.max_context,
        weight_bytes=sum(sizes.values()) if gpus or not inside else 0,  # else the target's size has them
        position_bytes=position_bytes,
        slot_bytes=_SPARE_CELLS * position_bytes,
        pools=True,
        cache_is_cleared=True,
        score_bytes=4 * _rows(graph) * graph.heads * (options.flash_attn == "off"),
        margins=_MARGINS / len(gpus) if beside and gpus else 1,
        offload=Offload(gpus, [Part(), whole], layers) if gpus else None,
    )


def load(graph: Graph, target: TargetOutline, loading: Loading) -> Drafter:
    """Raises ModelConfigError."""
    model = _model(graph, target, loading)
    slots = loading.slots
    beside = loading.beside
    lent = beside.cache.context if beside else None
    rows = _rows(graph)
    stop_below = loading.stop_below
    if stop_below is None:  # only with the final norm's tap does a verifier know the fillers of a chain that has ended
        stop_below = STOP_BELOW if graph.is_head else 0.0
    if graph.form is Form.ASSISTANT:
        assert beside is not None
        assert lent is not None
        context = library.DraftContext(model, beside.cache.slots, lent.cells, rows=rows, is_head=True, target=lent)
        lent.taps_only_outputs = True  # or a prompt of E2B or E4B would take all layers, and not half of them
        return Assistant(context, beside, graph.vocab_size, stop_below)
    cells = min(slots * loading.length, loading.pool or slots * loading.length) + slots * _SPARE_CELLS
    if not graph.in_passes:
        is_causal = bool(graph.stated("attention.causal", False))
        context = library.DraftContext(model, slots, cells, rows=rows, is_causal=is_causal, target=lent)
        return BlockDrafter(context, graph)
    experts = next(filter(_EXPERTS.match, graph.tensor_bytes()), None)
    sizes = _Sizes(graph.tap_width, graph.vocab_size, experts)
    room = loading.length + MOST_PASSES
    drafter: MtpDrafter
    if graph.form is Form.EAGLE:
        context = library.DraftContext(model, slots + 1, cells, rows=rows, target=lent)
        drafter = EagleDrafter(EagleNetwork(context, slots), sizes, slots, room, stop_below, 0, loading.pool)
    else:
        context = library.DraftContext(model, slots, cells, rows=rows, is_head=True)
        network = HeadNetwork(context, len(graph.blocks), shares=graph.architecture not in WITH_INDEXERS)
        drafter = MtpDrafter(network, sizes, slots, room, stop_below, 0, loading.pool)
    if beside or model.on_gpu:  # beside the target it gets one slice for each of its passes
        drafter.slice_tokens = GPU_SLICE
    return drafter


def _model(graph: Graph, target: TargetOutline, loading: Loading) -> library.Model:
    """A file of its own goes to the device that has the target's last matrix."""
    setup = setup_of(loading.options)
    beside = loading.beside
    own = cast("LlamaCppTarget", beside.target).model if beside else None
    if own is not None and is_inside(graph, target):
        return own.with_cache_of(setup)
    gpus: Sequence[Device] = () if not setup.gpu_layers else own.on[-1:] if own else gpus_of(loading.options)[-1:]
    if not graph.has_trunk and (beside or not graph.lacks):
        return library.Model(graph.file.path, setup, gpus)
    with own_file.written(graph, target) as path:
        return library.Model(path, setup, gpus, in_huge_pages=True)  # which maps nothing, so that the file can go
