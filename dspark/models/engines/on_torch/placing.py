"""Moves a target's weights to a device, and fuses the projections that read the same input, as vLLM's `qkv_proj` does.

Each tensor is copied straight into its final place, and quantised parts are joined on the host. So loading needs no
more VRAM than the weights take, and leaves no freed blocks in torch's cache.
"""

from collections.abc import Iterable
from itertools import groupby

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.shapes import check_target, target_shapes

FUSED_MODULES = {
    "self_attn.qkv_proj": ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"),
    "mlp.gate_up_proj": ("mlp.gate_proj", "mlp.up_proj"),
    "linear_attn.in_proj": tuple(f"linear_attn.in_proj_{part}" for part in ("qkv", "b", "a", "z")),
    "attention_mixer.down_inject": ("attention_mixer.down", "attention_mixer.inject"),
    "mlp_mixer.down_inject": ("mlp_mixer.down", "mlp_mixer.inject"),
    "indexer.qk_proj": ("indexer.q_proj", "indexer.k_proj"),
}
"""The parts of each fused matrix, in the order of its rows."""
_FP32_MODULES = (
    *(f"linear_attn.{name}" for name in ("conv1d", "decay", "dt", "norm")),
    *(f"ngrams.{name}" for name in ("conv1d", "key_norm", "query_norm", "conv_norm")),
)
"""The weights that stay in fp32. They are small, and the error of a rounded decay would add up over a sequence."""


def prepare_device(device: torch.device | str) -> None:
    """Choose torch's attention back ends. Call this before any attention runs on the device."""
    if torch.device(device).type == "cuda":
        # On Hopper and Blackwell torch prefers cuDNN, which builds a plan for each new shape, in some 0.4 s. Our keys
        # have a new length in every round.
        torch.backends.cuda.enable_cudnn_sdp(False)


def find_fused_name(name: str) -> str | None:
    """Return the name of the fused tensor that a tensor is a part of, or None."""
    module = _module_of(name)
    return next((name.replace(module, fused) for fused, parts in FUSED_MODULES.items() if module in parts), None)


def joined_weights(
    config: DecoderConfig, tensors: Iterable[tuple[str, Tensor | Matrix]], device: torch.device, dtype: torch.dtype
) -> dict[str, Tensor | Matrix]:
    """Place a target's weights, and join the tensors that read the same input, such as q, k and v into `qkv_proj`.

    Parts of the type `Matrix` may differ in format. Each run of one format is joined, under its first part's name.
    Raises ModelConfigError as `check_target` does.
    """
    prepare_device(device)
    shapes = target_shapes(config)
    placed: dict[str, Tensor | Matrix] = {}
    fused: dict[str, Tensor] = {}
    waiting_parts: dict[str, Matrix] = {}
    meta_tensors = {}
    for name, tensor in tensors:
        meta_tensors[name] = torch.empty(tensor.shape, device="meta")
        if shapes.get(name) != tensor.shape:  # a redundant tensor, or one that `check_target` refuses below
            continue
        if isinstance(tensor, Matrix):
            waiting_parts[name] = tensor
            part_names = [part_name for part_name in _list_part_names(name) if part_name in shapes]
            if all(part_name in waiting_parts for part_name in part_names):
                runs = _join_runs({part_name: waiting_parts.pop(part_name) for part_name in part_names})
                placed |= {run_name: run.to(device, dtype) for run_name, run in runs.items()}
        elif (fused_name := find_fused_name(name)) is None:
            placed[name] = _place_unfused(_module_of(name), tensor, device, dtype)
        else:
            part_names = _list_part_names(name)
            part_row_counts = [shapes.get(part_name, (0,))[0] for part_name in part_names]
            if fused_name not in fused:
                fused[fused_name] = torch.empty(sum(part_row_counts), *tensor.shape[1:], device=device, dtype=dtype)
            torch.split(fused[fused_name], part_row_counts)[part_names.index(name)].copy_(tensor.detach())
    check_target(config, meta_tensors)
    return placed | fused


def _place_unfused(module: str, tensor: Tensor, device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return a tensor in the dtype and the memory layout in which its layer reads it, so that needs no copy."""
    tensor = tensor.to(device=device, dtype=torch.float32 if module in _FP32_MODULES else dtype)
    if module == "self_attn.sinks":
        return tensor.float()
    return tensor.T.contiguous().T if module == "linear_attn.conv1d" else tensor


def _list_part_names(name: str) -> list[str]:
    """Return the names of all tensors that may be fused with this one, in the order of their rows, or only its own."""
    module = _module_of(name)
    parts = next((parts for parts in FUSED_MODULES.values() if module in parts), (module,))
    return [name.replace(module, part) for part in parts]


def _join_runs(parts: dict[str, Matrix]) -> dict[str, Matrix]:
    runs = (list(names) for _, names in groupby(parts, key=lambda name: parts[name].layout))
    return {names[0]: Matrix.concatenate([parts[name] for name in names]) for names in runs}


def _module_of(name: str) -> str:
    """Return a tensor's module within its layer, such as "self_attn.q_proj"."""
    return ".".join(name.split(".")[-3:-1])
