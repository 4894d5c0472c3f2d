"""Implements `dspark doctor MODEL --memory SIZE`: shows what `dspark serve` would choose on any machine.

It describes a hypothetical machine to the memory planner, and runs start-up's steps up to the plan, from the model's
headers alone. A `ModelPair` is the model with its drafter.
"""

import re
from copy import replace

from dspark.app.doctor.machine import MachineDiagnosis
from dspark.app.options import llama_options
from dspark.app.serving import process_setup
from dspark.errors import UserError
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import AUTO, CUDA, LLAMA
from dspark.process.memory.host_memory import free_bytes
from dspark.startup import encoder_choice, in_round, steps
from dspark.startup.memory_use import GIB, MARGIN_BYTES, MemoryAmount
from dspark.startup.pair import ModelPair
from dspark.startup.plan import MemoryPlan
from dspark.startup.settings import ModelOptions
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets.source import GgufSource, locate

SHARED = "shared"
"""The value of --gpu-memory for a GPU with unified memory."""
_UNIT_BYTES = {"M": 1 << 20, "G": 1 << 30, "T": 1 << 40}


def examine(options: ModelOptions, memory: str | None, gpu_memory: str | None) -> MachineDiagnosis:
    """Report the plan for a machine with the sizes that the user typed. Raises UserError."""
    lines: list[str] = []
    pair, plan = plan_for_machine(options, memory, gpu_memory, lines.append)
    report = MachineDiagnosis()
    report.facts = _describe_plan(pair, plan, has_gpu=gpu_memory is not None)
    report.findings += [line.removeprefix("warning: ") for line in lines if line.startswith("warning: ")]
    report.usable = plan.fits
    return report


def plan_for_machine(
    options: ModelOptions, memory: str | None, gpu_memory: str | None, say: steps.Say
) -> tuple[ModelPair, MemoryPlan]:
    """Choose the drafter and plan the memory as `dspark serve` would on such a machine, without reading weights.

    `memory` and `gpu_memory` are the texts of --memory and --gpu-memory. `say` gets the messages of the planner.
    """
    host_bytes = free_bytes() if memory is None else _parse_size("--memory", memory)
    gpus = () if gpu_memory is None else (_make_gpu(gpu_memory, host_bytes),)
    free_memory = MemoryAmount(host_bytes, gpus[0].free, gpus[0].shares_memory) if gpus else MemoryAmount(host_bytes)
    located_target = locate(options.target)
    if gpus and options.engine == AUTO:
        if isinstance(located_target.source, GgufSource):
            options = replace(options, engine=LLAMA)
        elif options.device == "cpu":
            options = replace(options, device="cuda")
            say("warning: safetensors run on a GPU only with --device cuda, and the plan is for that")
    elif options.engine == CUDA:
        options = replace(options, device="cuda")
    options = llama_options.apply_defaults(options, device_is_given=False)
    process_setup.prepare(options)

    target = steps.describe(located_target, replace(process_setup.engine_options(options), role="verifier", gpus=gpus))
    pair = steps.choose(target, SpeculativeConfig(), say, local_workers=1)
    worker_options = replace(process_setup.draft_engine_options(options), gpus=gpus)
    pair = in_round.place_drafter(pair, worker_options, say, worker_count=1)
    return steps.fit(
        replace(pair, encoder=encoder_choice.choose(target, options, say)),
        options,
        say,
        worker_options=worker_options,
        worker_count=1,
        free=free_memory,
    )


def _describe_plan(pair: ModelPair, plan: MemoryPlan, has_gpu: bool) -> dict[str, object]:
    """Return the report's facts. `--json` prints them, so their keys and values must not change."""
    if plan.gpu_layers:
        layers = f"{plan.gpu_layers.offloaded} of {plan.gpu_layers.total}"
    else:
        layers = "all" if has_gpu else "none"
    cpu_moe_layers = plan.gpu_layers.cpu_moe_layers if plan.gpu_layers else 0
    expert_facts = {"layers with experts in RAM": cpu_moe_layers} if cpu_moe_layers else {}
    encoder = pair.encoder
    encoder_facts = {}
    if isinstance(encoder, encoder_choice.ChosenEncoder):
        encoder_facts["image encoder"] = encoder.file.path.name
    unquantised_dtype = "f16" if pair.engine.options.packed else pair.engine.dtype
    return {
        "engine": pair.engine.name,
        "layers on the GPU": layers,
        **expert_facts,
        "context": plan.shape.max_context,
        "slots": plan.shape.slots,
        "tokens of all slots": plan.shape.kv_cache_tokens,
        "cache": "int8" if plan.has_int8_kv_cache else unquantised_dtype,
        "drafter": pair.drafter.directory.as_posix() if pair.drafter else "copies",  # that is prompt lookup
        **encoder_facts,
        "GiB of the host": round(plan.peak_usage.host_bytes / GIB, 1),
        "GiB of the GPU": round(plan.peak_usage.gpu_bytes / GIB, 1),
        "GiB for saved prefixes": plan.prefix_cache_gib,
    }


def _make_gpu(size: str, host_bytes: int) -> EngineDevice:
    """Return the GPU that --gpu-memory describes.

    A GPU with unified memory is limited only by the host's RAM, unless `shared:SIZE` gives it Metal's working set.
    """
    kind, has_size, working_set = size.partition(":")
    if has_size and kind.strip().lower() == SHARED:
        working_set_bytes = _parse_size("--gpu-memory", working_set)
        return EngineDevice("MTL0", "a hypothetical Mac", "gpu", working_set_bytes, working_set_bytes, "MTL")
    is_shared = size.strip().lower() == SHARED
    vram_bytes = host_bytes + MARGIN_BYTES if is_shared else _parse_size("--gpu-memory", size)
    return EngineDevice("GPU0", "a hypothetical GPU", "igpu" if is_shared else "gpu", vram_bytes, vram_bytes, "")


def _parse_size(option: str, size: str) -> int:
    """Return a size in bytes. Units are powers of two however they are spelled, and a bare number is in GiB."""
    match = re.fullmatch(r"(\d{1,7}(?:\.\d+)?) *(?:([MGT])(?:i?B)?)?", size.strip(), re.IGNORECASE)
    size_bytes = int(float(match[1]) * _UNIT_BYTES[(match[2] or "G").upper()]) if match else 0
    if not size_bytes:
        alternative = f", or '{SHARED}' for a GPU that uses the host's" if option == "--gpu-memory" else ""
        raise UserError(f"{option} {size}: give a size such as 24G{alternative}")
    return size_bytes
