"""Implements `dspark ls --suggest`: asks the memory planner which models of the catalog fit this machine.

It needs no network. So a model's footprint is an estimate, in which all layers have the same size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from dspark.app.storage.items import format_size
from dspark.hub import catalog
from dspark.hub.catalog import CatalogModel
from dspark.models.engines.device import Device
from dspark.models.engines.footprint import Footprint, Offload, OffloadedPart
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.process import host_memory, nvidia
from dspark.reports import tables
from dspark.startup.memory_use import Memory
from dspark.startup.plan import Plan, make_plan
from dspark.startup.request import MemoryRequest

MIN_CONTEXT_TOKENS = 8192
"""The shortest context with which a model is suggested."""


@dataclass(frozen=True, slots=True)
class Machine:
    """The memory that is free for a model."""

    free_ram_bytes: int
    gpus: Sequence[Device] = ()
    needs_llama: bool = False
    """Whether the machine has a GPU that stays unused until llama.cpp is installed for it."""


@dataclass(frozen=True, slots=True)
class Suggestion:
    """A model that fits, and where it would run."""

    model: CatalogModel
    context_tokens: int
    runs_on: str


def measure_machine() -> Machine:
    """Return this machine's free memory. Without llama.cpp, only the VRAM of NVIDIA's cards is known."""
    if llama_install.built_for_gpus():
        return Machine(host_memory.free_bytes(), library.gpus())
    visible = nvidia.visible()
    cards = [card for card in nvidia.list_gpus() if card["free"] and {card["index"], card["uuid"]} & set(visible)]
    gpus = [Device(f"CUDA{card['index']}", "", "gpu", card["free"], card["total"], "CUDA") for card in cards]
    return Machine(host_memory.free_bytes(), gpus, llama_install.detect_backend() is not llama_install.CPU)


def suggest(machine: Machine) -> list[Suggestion]:
    """Return the models that fit, the largest first."""
    suggestions = []
    for model in sorted(catalog.read(), key=lambda model: -model.download_bytes):
        footprint = _estimate_footprint(model, machine.gpus)
        plan = make_plan(footprint, Memory(machine.free_ram_bytes), MemoryRequest(allows_host_experts=True))
        if plan.fits and plan.context.tokens >= MIN_CONTEXT_TOKENS:
            suggestions.append(Suggestion(model, plan.context.tokens, _describe_placement(plan)))
    return suggestions


def _estimate_footprint(model: CatalogModel, gpus: Sequence[Device]) -> Footprint:
    weight_bytes = model.download_bytes
    footprint = Footprint(weight_bytes=weight_bytes, has_kv_pool=True, **model.footprint)
    if not gpus or not model.is_gguf:
        return replace(footprint, cache_grows=True)
    fractions = [layers / model.layers for layers in range(model.layers + 1)]
    parts = [OffloadedPart(weight_bytes * fraction, fraction) for fraction in fractions]
    layer_expert_bytes = int(weight_bytes * model.expert_fraction / model.layers)
    expert_bytes = [layer_expert_bytes] * model.layers if layer_expert_bytes else []
    return replace(footprint, offload=Offload(gpus, parts, expert_bytes=expert_bytes))


def _describe_placement(plan: Plan) -> str:
    layers = plan.gpu_layers
    if layers is None or not layers.offloaded:
        return "CPU"
    return "GPU" if layers.offloaded == layers.total and not layers.cpu_moe_layers else "GPU+CPU"


def as_json(machine: Machine, suggestions: Sequence[Suggestion]) -> dict[str, object]:
    return {
        "free_ram_bytes": machine.free_ram_bytes,
        "free_vram_bytes": _free_vram_bytes(machine),
        "suggestions": [
            {
                "name": suggestion.model.name,
                "about": suggestion.model.about,
                "download_bytes": suggestion.model.download_bytes,
                "context_tokens": suggestion.context_tokens,
                "runs_on": suggestion.runs_on,
                "tested": suggestion.model.has_run,
            }
            for suggestion in suggestions
        ],
    }


def as_text(machine: Machine, suggestions: Sequence[Suggestion]) -> str:
    memory = f"{format_size(machine.free_ram_bytes)} of free RAM"
    if vram_bytes := _free_vram_bytes(machine):
        memory += f" and {format_size(vram_bytes)} of free VRAM"
    if not suggestions:
        return f"No suggested model fits into {memory}. Close other programs, or try `dspark run embedded`."
    rows = [["NAME", "SIZE", "CONTEXT", "ON", "TESTED", ""]]
    for suggestion in suggestions:
        model = suggestion.model
        context = f"{suggestion.context_tokens // 1024}K"
        tested = "yes" if model.has_run else "no"
        rows.append([model.name, format_size(model.download_bytes), context, suggestion.runs_on, tested, model.about])
    lines = [
        f"These models fit into {memory}:\n",
        tables.as_columns(rows, str.ljust),
        "\nThe contexts are estimates. TESTED says whether dspark has ever run these published files.",
        "`dspark run NAME` downloads a model and starts a chat. Smaller models are faster.",
    ]
    if machine.needs_llama:
        lines.append("Run `dspark install llama` first, or this machine's GPU stays unused.")
    return "\n".join(lines)


def _free_vram_bytes(machine: Machine) -> int:
    return sum(gpu.free for gpu in machine.gpus if not gpu.shares_memory)
