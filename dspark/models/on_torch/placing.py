"""Weights on their way to a device: one at a time, each straight to where it stays."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.shapes import check_target, target_shapes

_JOINED = {"qkv_proj": ("q_proj", "k_proj", "v_proj"), "gate_up_proj": ("gate_proj", "up_proj")}


def prepare_device(device: torch.device | str) -> None:
    """Whoever attends on a device calls this first."""
    if torch.device(device).type == "cuda":
        # On Hopper and Blackwell torch prefers cuDNN, which builds a plan for each new shape, in some 0.4 s. Our keys
        # have a new length in every round.
        torch.backends.cuda.enable_cudnn_sdp(False)


def joined_weights(
    config: DecoderConfig, tensors: Iterable[tuple[str, Tensor]], device: torch.device, dtype: torch.dtype
) -> dict[str, Tensor]:
    """A target's weights, with q, k and v as one `qkv_proj`, and gate and up as one `gate_up_proj`.

    Parts are copied into the joined tensor as they come, so the device never holds more than the weights.
    Raises ModelConfigError as `check_target` does.
    """
    prepare_device(device)
    shapes, placed, seen = target_shapes(config), {}, {}
    for name, tensor in tensors:
        seen[name] = tensor.to("meta")
        if shapes.get(name) != tensor.shape:  # a copy that is not needed, or what the check below refuses
            continue
        own = name.split(".")[-2]
        whole = next((whole for whole, parts in _JOINED.items() if own in parts), None)
        if whole is None:
            placed[name] = tensor.to(device=device, dtype=dtype)
            continue
        rows = [shapes[name.replace(own, part)][0] for part in _JOINED[whole]]
        if (joined := name.replace(own, whole)) not in placed:
            placed[joined] = torch.empty(sum(rows), *tensor.shape[1:], device=device, dtype=dtype)
        torch.split(placed[joined], rows)[_JOINED[whole].index(own)].copy_(tensor.detach())
    check_target(config, seen)
    return placed
