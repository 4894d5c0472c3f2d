"""Moves a target's weights to a device, and fuses the projections that read the same input, as vLLM's `qkv_proj` does.

Each tensor is copied straight into its final place, so loading needs no more VRAM than the weights take.
"""

from collections.abc import Iterable

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.fp4_experts import split_codes_and_scales
from dspark.models.shapes import check_target, target_shapes

_FUSED_MODULES = {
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


def joined_weights(
    config: DecoderConfig, tensors: Iterable[tuple[str, Tensor]], device: torch.device, dtype: torch.dtype
) -> dict[str, Tensor]:
    """Place a target's weights, and join the matrices that read the same input, such as q, k and v into `qkv_proj`.

    A uint8 tensor [rows, blocks, 17] is MXFP4, with 32 weights in a block. It is split into its codes and a `.scales`
    tensor. Raises ModelConfigError as `check_target` does.
    """
    prepare_device(device)
    shapes = target_shapes(config)
    placed = {}
    meta_tensors = {}
    for name, tensor in tensors:
        is_mxfp4 = tensor.dtype is torch.uint8
        weight_shape = (len(tensor), 32 * tensor.shape[1]) if is_mxfp4 else tensor.shape
        meta_tensors[name] = torch.empty(weight_shape, device="meta")
        if shapes.get(name) != meta_tensors[name].shape:  # a redundant tensor, or one that `check_target` refuses below
            continue
        if is_mxfp4:
            parts = (torch.from_numpy(part).to(device) for part in split_codes_and_scales(tensor.numpy()))
            placed[name], placed[name.replace(".weight", ".scales")] = parts
            continue
        module = ".".join(name.split(".")[-3:-1])  # such as "self_attn.q_proj"
        fused_module = next((fused for fused, members in _FUSED_MODULES.items() if module in members), None)
        if fused_module is None:
            placed[name] = tensor.to(device=device, dtype=torch.float32 if module in _FP32_MODULES else dtype)
            continue
        part_row_counts = [shapes.get(name.replace(module, part), (0,))[0] for part in _FUSED_MODULES[fused_module]]
        if (fused_name := name.replace(module, fused_module)) not in placed:
            placed[fused_name] = torch.empty(sum(part_row_counts), *tensor.shape[1:], device=device, dtype=dtype)
        part_index = _FUSED_MODULES[fused_module].index(module)
        torch.split(placed[fused_name], part_row_counts)[part_index].copy_(tensor.detach())
    check_target(config, meta_tensors)
    return placed
