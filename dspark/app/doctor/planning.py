"""Implements `dspark doctor MODEL --memory SIZE`: shows what `dspark serve` would choose on any machine."""

from __future__ import annotations

import re
from dataclasses import replace

from dspark.app.doctor.machine import Report
from dspark.app.options import llama_options
from dspark.app.options.settings import ModelOptions
from dspark.app.serving import model_setup, process_setup
from dspark.errors import UserError
from dspark.models.engines.device import Device
from dspark.models.engines.engine import AUTO, LLAMA
from dspark.process.host_memory import free_bytes
from dspark.startup import steps
from dspark.startup.memory_use import GIB, MARGIN_BYTES, Memory
from dspark.startup.pair import Pair
from dspark.startup.plan import Plan
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets.source import GgufSource, locate

SHARED = "shared"
_UNIT_BYTES = {"M": 1 << 20, "G": 1 << 30, "T": 1 << 40}


def examine(options: ModelOptions, memory: str | None, gpu_memory: str | None) -> Report:
    """Plan for a machine with the sizes that the user typed, without reading any weights. Raises UserError."""
    host_bytes = free_bytes() if memory is None else _parse_size("--memory", memory)
    gpus = () if gpu_memory is None else (_make_gpu(gpu_memory, host_bytes),)
    free = Memory(host_bytes, gpus[0].free if gpus else 0)
    located = locate(options.target)
    report = Report()
    if gpus and options.engine == AUTO:
        if isinstance(located.source, GgufSource):
            options = replace(options, engine=LLAMA)
        else:
            options = replace(options, device="cuda")
            report.findings.append("a directory runs on a GPU only with --device cuda, and the plan is for that")
    options = llama_options.apply_defaults(options, device_is_given=False)
    process_setup.prepare(options)

    lines: list[str] = []
    target = steps.describe(located, replace(process_setup.engine_options(options), role="verifier", gpus=gpus))
    pair, plan = steps.fit(
        steps.choose(target, SpeculativeConfig(), lines.append, local_workers=1),
        model_setup.memory_request(options),
        lines.append,
        worker_options=replace(process_setup.draft_engine_options(options), gpus=gpus),
        worker_count=1,
        free=free,
    )
    report.facts = _describe_plan(pair, plan, has_gpu=bool(gpus))
    report.findings += [line.removeprefix("warning: ") for line in lines if line.startswith("warning: ")]
    if plan.peak_usage.host_bytes > free.host_bytes or plan.peak_usage.gpu_bytes > free.gpu_bytes:
        report.findings.append("it does not fit this machine even with the shortest context: take a smaller file")
        report.usable = False
    return report


def _describe_plan(pair: Pair, plan: Plan, has_gpu: bool) -> dict[str, object]:
    """Return the report's facts. `--json` prints them, so their keys and values are released."""
    if plan.gpu_layers:
        layers = f"{plan.gpu_layers.offloaded} of {plan.gpu_layers.total}"
    else:
        layers = "all" if has_gpu else "none"
    unquantised_dtype = "f16" if pair.engine.options.packed else pair.engine.dtype
    return {
        "engine": pair.engine.name,
        "layers on the GPU": layers,
        "context": plan.context.tokens,
        "slots": plan.slots,
        "tokens of all slots": plan.kv_pool_tokens,
        "cache": "int8" if plan.has_int8_kv_cache else unquantised_dtype,
        "drafter": str(pair.drafter.directory) if pair.drafter else "copies",
        "GiB of the host": round(plan.peak_usage.host_bytes / GIB, 1),
        "GiB of the GPU": round(plan.peak_usage.gpu_bytes / GIB, 1),
        "GiB for saved prefixes": plan.prefix_cache_gib,
    }


def _make_gpu(size: str, host_bytes: int) -> Device:
    """Return the GPU that --gpu-memory describes. One with unified memory is limited only by the host's RAM."""
    is_shared = size.strip().lower() == SHARED
    vram_bytes = host_bytes + MARGIN_BYTES if is_shared else _parse_size("--gpu-memory", size)
    return Device("GPU0", "a hypothetical GPU", "igpu" if is_shared else "gpu", vram_bytes, vram_bytes, "")


def _parse_size(option: str, size: str) -> int:
    """Return a size in bytes. Units are powers of two however they are spelled, and a bare number is in GiB."""
    found = re.fullmatch(r"(\d{1,7}(?:\.\d+)?) *(?:([MGT])(?:i?B)?)?", size.strip(), re.IGNORECASE)
    size_bytes = int(float(found[1]) * _UNIT_BYTES[(found[2] or "G").upper()]) if found else 0
    if not size_bytes:
        alternative = f", or '{SHARED}' for a GPU that uses the host's" if option == "--gpu-memory" else ""
        raise UserError(f"{option} {size}: give a size such as 24G{alternative}")
    return size_bytes
