"""What llama.cpp's options of a `ModelOptions` come to for the target and for a draft model."""

from __future__ import annotations

from dataclasses import replace

from dspark.app.options.settings import ModelOptions
from dspark.models.engines.engine import AUTO_LAYERS

EVERY_LAYER = 9999


def of_server(machine: ModelOptions, device_is_given: bool, *, is_worker: bool = False) -> ModelOptions:
    """With all that was left open. Who has asked for the CPU, or for a dtype, is not moved to llama.cpp's GPUs.

    As in llama.cpp, a draft model beside its target takes none of the target's values. On a worker, they are its own.
    """
    usual = 0 if device_is_given and machine.device == "cpu" else AUTO_LAYERS if machine.dtype == "auto" else None
    layers = AUTO_LAYERS if machine.rpc else usual
    machine = replace(
        machine,
        n_gpu_layers=layers if machine.n_gpu_layers is None else machine.n_gpu_layers,
        n_cpu_moe=EVERY_LAYER if machine.cpu_moe else machine.n_cpu_moe,
        cpu_moe=False,
    )
    if is_worker:
        return _with_draft_values(machine)
    return replace(machine, n_gpu_layers_draft=usual) if machine.n_gpu_layers_draft is None else machine


def of_local_worker(machine: ModelOptions) -> ModelOptions:
    """From the machine of the target."""
    plain = ModelOptions()
    return _with_draft_values(
        replace(
            machine,
            n_gpu_layers=plain.n_gpu_layers,
            n_cpu_moe=plain.n_cpu_moe,
            cache_type_k=plain.cache_type_k,
            cache_type_v=plain.cache_type_v,
            tensor_split=plain.tensor_split if machine.rpc else machine.tensor_split,
            rpc=plain.rpc,
        )
    )


def _with_draft_values(machine: ModelOptions) -> ModelOptions:
    layers = machine.n_gpu_layers_draft
    experts = EVERY_LAYER if machine.cpu_moe_draft else machine.n_cpu_moe_draft
    return replace(
        machine,
        n_gpu_layers=machine.n_gpu_layers if layers is None else layers,
        n_cpu_moe=machine.n_cpu_moe if experts is None else experts,
        cache_type_k=machine.cache_type_k_draft or machine.cache_type_k,
        cache_type_v=machine.cache_type_v_draft or machine.cache_type_v,
    )
