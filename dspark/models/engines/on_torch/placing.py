"""Moves a target's weights to a device, and fuses the projections that read the same input, as vLLM's `qkv_proj` does.

Each tensor is copied straight into its final place, so loading needs no more VRAM than the weights take.
"""

from collections.abc import Iterable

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

    A `Matrix` keeps its own name, since its neighbours may have another format. `LayerWeights.linear` joins those.
    Raises ModelConfigError as `check_target` does.
    """
    prepare_device(device)
    shapes = target_shapes(config)
    placed: dict[str, Tensor | Matrix] = {}
    fused: dict[str, Tensor] = {}
    meta_tensors = {}
    for name, tensor in tensors:
        meta_tensors[name] = torch.empty(tensor.shape, device="meta")
        if shapes.get(name) != tensor.shape:  # a redundant tensor, or one that `check_target` refuses below
            continue
        module = _module_of(name)
        if isinstance(tensor, Matrix):
            placed[name] = tensor.to(device, dtype)
        elif (fused_name := find_fused_name(name)) is None:
            placed[name] = tensor.to(device=device, dtype=torch.float32 if module in _FP32_MODULES else dtype)
        else:
            parts = FUSED_MODULES[_module_of(fused_name)]
            part_row_counts = [shapes.get(name.replace(module, part), (0,))[0] for part in parts]
            if fused_name not in fused:
                fused[fused_name] = torch.empty(sum(part_row_counts), *tensor.shape[1:], device=device, dtype=dtype)
            torch.split(fused[fused_name], part_row_counts)[parts.index(module)].copy_(tensor.detach())
    check_target(config, meta_tensors)
    return placed | fused


def _module_of(name: str) -> str:
    """Return a tensor's module within its layer, such as "self_attn.q_proj"."""
    return ".".join(name.split(".")[-3:-1])
