"""Models on torch's operators: the reference, and what runs on GPUs."""

from __future__ import annotations

import torch
from gguf import GGMLQuantizationType as Kind
from torch import Tensor

from dspark.models.config import ModelConfigError
from dspark.models.files.source import TargetSource
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.on_torch.decoder import TargetModel
from dspark.models.shapes import check_target
from dspark.models.shares import Share

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "packed": torch.float32, "packed16": torch.float32}
"""What torch computes in for a `--dtype`; where weights were to stay packed and cannot, in fp32."""
EMBED_TENSOR = "model.embed_tokens.weight"


def as_tensor(stored: StoredTensor) -> Tensor:
    """A copy: in bf16 where the file has that, else in fp32."""
    if stored.kind == Kind.BF16:
        return torch.from_numpy(stored.data.copy()).view(torch.bfloat16).reshape(stored.shape)
    return torch.from_numpy(as_floats(stored)).reshape(stored.shape)


def load_target(
    source: TargetSource,
    *,
    device: str,
    dtype: torch.dtype,
    max_positions: int | None = None,
    share: Share | None = None,
) -> TargetModel:
    """Read every weight and build the network. Takes seconds: call it off the event loop."""
    config, weights, shapes = source.config, {}, {}
    # One tensor at a time: a rank need not have room for the whole target.
    for name, whole in source.weights():
        weights[name], shapes[name] = share.tensor(name, whole) if share else whole, whole.to("meta")
    if share is not None:
        check_target(config, shapes)
        config = share.sizes(config)
    return TargetModel(config, weights, device=device, dtype=dtype, max_positions=max_positions, share=share)


def load_embedding(source: TargetSource) -> Tensor:
    """The target's input embedding alone [vocab, hidden], for a drafter that shares it."""
    for name, tensor in source.weights(frozenset({EMBED_TENSOR})):
        if name == EMBED_TENSOR:
            return tensor
    raise ModelConfigError(f"the target {source.name} has no tensor {EMBED_TENSOR}")
