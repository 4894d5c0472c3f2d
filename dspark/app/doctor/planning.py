"""`dspark doctor MODEL --memory SIZE`: what `dspark serve MODEL` would choose on any machine, from headers alone."""

from __future__ import annotations

import re
from dataclasses import replace

from dspark.app.doctor.machine import Report
from dspark.app.options import binding, llama_options
from dspark.app.options.settings import ModelOptions
from dspark.app.serving import roles
from dspark.errors import UserError
from dspark.models.engines.device import Device
from dspark.models.engines.engine import AUTO, LLAMA, Options
from dspark.process.host_memory import free_bytes
from dspark.startup import steps
from dspark.startup.plan import GIB, MARGIN, Memory
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets.source import GgufSource, locate

SHARED = "shared"


def examine(machine: ModelOptions, memory: str | None, gpu_memory: str | None) -> Report:
    """The sizes are as the user typed them. No weights are downloaded or read. Raises UserError."""
    host = free_bytes() if memory is None else _bytes("--memory", memory)
    gpus = () if gpu_memory is None else (_gpu(gpu_memory, host),)
    located = locate(machine.target)
    report = Report()
    if gpus and machine.engine == AUTO:
        is_gguf = isinstance(located.source, GgufSource)
        machine = replace(machine, engine=LLAMA) if is_gguf else replace(machine, device="cuda")
        if not is_gguf:
            report.findings.append("a directory runs on a GPU only with --device cuda, and the plan is for that")
    machine = roles.prepare(llama_options.of_server(machine, device_is_given=False))
    target = steps.describe(located, binding.fill(Options, machine, role="verifier", gpus=gpus))
    said: list[str] = []
    pair = steps.choose(target, SpeculativeConfig(), said.append, local=1)
    free = Memory(host, gpus[0].free if gpus else 0)
    workers = replace(roles.worker_options(machine), gpus=gpus)
    pair = steps.fit(pair, roles.wishes_of(machine), said.append, workers, count=1, free=free)
    plan = pair.plan
    assert plan is not None
    report.facts = {
        "engine": pair.engine.name,
        "layers on the GPU": "{} of {}".format(*plan.on_gpus) if plan.on_gpus else "all" if gpus else "none",
        "context": plan.context.tokens,
        "slots": plan.slots,
        "tokens of all slots": plan.pool or plan.slots * plan.context.tokens,
        "cache": "int8" if plan.narrows_cache else "f16" if pair.engine.options.packed else pair.engine.dtype,
        "drafter": str(pair.drafter.directory) if pair.drafter else "copies",
        "GiB of the host": round(plan.takes.host / GIB, 1),
        "GiB of the GPU": round(plan.takes.gpu / GIB, 1),
        "GiB for saved prefixes": plan.saved_gib,
    }
    report.findings += [line.removeprefix("warning: ") for line in said if line.startswith("warning: ")]
    if plan.takes.host > host or (plan.takes.gpu > free.gpu):
        report.findings.append("it does not fit this machine even with the shortest context: take a smaller file")
        report.usable = False
    return report


def _gpu(size: str, host: int) -> Device:
    kind, free = ("igpu", host + MARGIN) if size.strip().lower() == SHARED else ("gpu", _bytes("--gpu-memory", size))
    return Device("GPU0", "a stand-in", kind, free, free, "")


def _bytes(option: str, size: str) -> int:
    """Memory is sold in powers of two, however its unit is spelled. A bare number is in GiB."""
    found = re.fullmatch(r"(\d{1,7}(?:\.\d+)?) *(?:([MGT])(?:i?B)?)?", size.strip(), re.IGNORECASE)
    if not found or not (count := int(float(found[1]) * 1024 ** (2 + "MGT".index((found[2] or "G").upper())))):
        other = f", or '{SHARED}' for a GPU that uses the host's" * (option == "--gpu-memory")
        raise UserError(f"{option} {size}: give a size such as 24G{other}")
    return count
