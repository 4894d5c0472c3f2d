"""Implements `dspark ls --suggest`: measures this machine, and prints the models of the catalog that fit it.

The *catalog* is dspark's built-in list of good models. `catalog_fit` asks the memory planner about each.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from dspark.app.storage.items import format_size
from dspark.hub import catalog, short_names
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.process.hardware import nvidia
from dspark.process.memory import host_memory
from dspark.process.output import tables
from dspark.startup import catalog_fit
from dspark.startup.catalog_fit import Suggestion


@dataclass(frozen=True, slots=True)
class FreeModelMemory:
    """The memory that is free for a model."""

    free_ram_bytes: int
    gpus: Sequence[EngineDevice] = ()
    needs_llama: bool = False
    """Whether the machine has a GPU that stays unused until llama.cpp is installed for it."""


def measure_machine() -> FreeModelMemory:
    """Return this machine's free memory. Without llama.cpp, only the VRAM of NVIDIA's cards is known."""
    if llama_install.built_for_gpus():
        return FreeModelMemory(host_memory.free_bytes(), library.gpus())
    visible_gpu_ids = set(nvidia.visible())
    cards = [card for card in nvidia.list_gpus() if card["free"] and {card["index"], card["uuid"]} & visible_gpu_ids]
    gpus = [EngineDevice(f"CUDA{card['index']}", "", "gpu", card["free"], card["total"], "CUDA") for card in cards]
    return FreeModelMemory(host_memory.free_bytes(), gpus, llama_install.detect_backend() is not llama_install.CPU)


def suggest(machine: FreeModelMemory) -> list[Suggestion]:
    """Return the models that fit, the largest first."""
    return list(catalog_fit.find_fitting(catalog.read(), machine.free_ram_bytes, machine.gpus))


def as_json(machine: FreeModelMemory, suggestions: Sequence[Suggestion]) -> dict[str, object]:
    recommended = catalog_fit.recommend(machine.free_ram_bytes, machine.gpus)
    return {
        "free_ram_bytes": machine.free_ram_bytes,
        "free_vram_bytes": _free_vram_bytes(machine),
        "suggestions": [
            {
                "name": suggestion.model.name,
                "short_name": short_names.shortest_name(suggestion.model),
                "recommended": suggestion.model == recommended,
                "about": suggestion.model.about,
                "download_bytes": suggestion.model.download_bytes,
                "context_tokens": suggestion.context_tokens,
                "runs_on": suggestion.runs_on,
                "tested": suggestion.model.has_run,
            }
            for suggestion in suggestions
        ],
    }


def as_text(machine: FreeModelMemory, suggestions: Sequence[Suggestion]) -> str:
    memory_text = f"{format_size(machine.free_ram_bytes)} of free RAM"
    if vram_bytes := _free_vram_bytes(machine):
        memory_text += f" and {format_size(vram_bytes)} of free VRAM"
    if not suggestions:
        return f"No suggested model fits into {memory_text}. Close other programs, or try `dspark run embedded`."
    recommended = catalog_fit.recommend(machine.free_ram_bytes, machine.gpus)
    rows = [["  NAME", "SIZE", "CONTEXT", "ON", "TESTED", "GOOD FOR"]]
    ordered_suggestions = sorted(suggestions, key=lambda suggestion: suggestion.model != recommended)
    for suggestion in ordered_suggestions:
        model = suggestion.model
        mark = "*" if model == recommended else " "
        name = f"{mark} {short_names.shortest_name(model)}"
        context = f"{suggestion.context_tokens // 1024}K"
        tested = "yes" if model.has_run else "no"
        rows.append([name, format_size(model.download_bytes), context, suggestion.runs_on, tested, model.about])
    heading, *table = tables.as_columns(rows, str.ljust).splitlines()
    lines = [f"These models fit into {memory_text}:\n", heading]
    for row, suggestion in zip(table, ordered_suggestions, strict=True):
        lines += [row, f"    {suggestion.model.name}"]
    lines.append("")
    if recommended:
        lines.append(f"* Recommended for this machine: `dspark run {short_names.shortest_name(recommended)}`")
        if not recommended.has_run:
            lines.append(f"  That model is untested. {catalog.TESTED_ALTERNATIVE}")
    lines += [
        "The contexts are estimates. TESTED says whether dspark has ever run these published files.",
        "`dspark run NAME` downloads a model and starts a chat. Smaller models are faster.",
    ]
    if machine.needs_llama:
        lines.append("Run `dspark install llama` first, or this machine's GPU stays unused.")
    return "\n".join(lines)


def _free_vram_bytes(machine: FreeModelMemory) -> int:
    return sum(gpu.free for gpu in machine.gpus if not gpu.shares_memory)
