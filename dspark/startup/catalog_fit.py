"""Asks the memory planner which models of the catalog fit a machine, and recommends one of them.

The catalog is dspark's built-in list of good models, from which `dspark ls --suggest` chooses.
Nothing is downloaded. So a model's `Footprint` (the bytes that it needs) is an estimate with layers of equal size.
"""

from collections.abc import Iterable, Iterator, Sequence
from copy import replace

from msgspec import Struct

from dspark.hub import catalog
from dspark.hub.catalog import CatalogModel
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.footprint import Footprint, Offload, OffloadedPart
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.plan import MemoryPlan, make_plan
from dspark.startup.settings import ModelOptions

MIN_CONTEXT_TOKENS = 8192
RECOMMENDED_RAM_FRACTION = 0.75
"""The share of the free RAM that the recommended model may need. Its drafter and other programs need the rest."""
_LONGEST_CONTEXT_REQUEST = ModelOptions()
"""A request for the longest context that fits, in which MoE experts may stay in RAM."""
_SHORTEST_CONTEXT_REQUEST = ModelOptions(slots=1, max_context=MIN_CONTEXT_TOKENS)


class Suggestion(Struct, frozen=True):
    """A model that fits, its context length, and where it would run: on "CPU", "GPU" or "GPU+CPU"."""

    model: CatalogModel
    context_tokens: int
    runs_on: str


def find_fitting(
    models: Iterable[CatalogModel],
    free_ram_bytes: int,
    gpus: Sequence[EngineDevice],
    request: ModelOptions = _LONGEST_CONTEXT_REQUEST,
) -> Iterator[Suggestion]:
    """Yield the models that fit this RAM and these GPUs, the largest first. `request` goes to the memory planner."""
    for model in sorted(models, key=lambda model: -model.download_bytes):
        footprint = _estimate_footprint(model, gpus)
        plan = make_plan(footprint, MemoryAmount(free_ram_bytes), request)
        if plan.fits and plan.shape.max_context >= MIN_CONTEXT_TOKENS:
            yield Suggestion(model, plan.shape.max_context, _describe_placement(plan))


def recommend(free_ram_bytes: int, gpus: Sequence[EngineDevice] = ()) -> CatalogModel | None:
    """Return the largest model that fits, and that is fast enough for a chat where it would run."""
    hardware = ("any", "GPU") if gpus else ("any",)
    candidates = [model for model in catalog.read() if model.recommended_on in hardware]
    # A server's start waits for this. Without a GPU there are no layers to place, so the 10x quicker plan suffices.
    request = _LONGEST_CONTEXT_REQUEST if gpus else _SHORTEST_CONTEXT_REQUEST
    for suggestion in find_fitting(candidates, int(free_ram_bytes * RECOMMENDED_RAM_FRACTION), gpus, request):
        if suggestion.model.recommended_on in ("any", suggestion.runs_on):
            return suggestion.model
    return None


def _estimate_footprint(model: CatalogModel, gpus: Sequence[EngineDevice]) -> Footprint:
    weight_bytes = model.download_bytes - model.on_disk_bytes  # a table of n-gram embeddings stays on disk
    footprint = Footprint(weight_bytes=weight_bytes, has_kv_pool=True, **model.footprint)
    if not gpus or not model.is_gguf:
        return replace(footprint, cache_grows=True)
    fractions = [layers / model.layers for layers in range(model.layers + 1)]
    parts = [OffloadedPart(weight_bytes * fraction, fraction) for fraction in fractions]  # by the number of GPU layers
    layer_expert_bytes = int(weight_bytes * model.expert_fraction / model.layers)
    expert_bytes = [layer_expert_bytes] * model.layers if layer_expert_bytes else []
    return replace(footprint, offload=Offload(gpus, parts, expert_bytes=expert_bytes))


def _describe_placement(plan: MemoryPlan) -> str:
    layers = plan.gpu_layers
    if layers is None or not layers.offloaded:
        return "CPU"
    return "GPU" if layers.offloaded == layers.total and not layers.cpu_moe_layers else "GPU+CPU"
