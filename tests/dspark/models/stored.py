"""Tensors as a file would have them."""

import torch
from gguf import GGMLQuantizationType as Kind
from torch import Tensor

from dspark.models.files.stored_tensor import StoredTensor

KINDS = {torch.float32: Kind.F32, torch.float16: Kind.F16, torch.bfloat16: Kind.BF16}


def from_tensor(tensor: Tensor) -> StoredTensor:
    data = tensor.contiguous().view(torch.uint8).numpy()
    return StoredTensor(int(KINDS[tensor.dtype]), data.reshape(len(tensor), -1), tuple(tensor.shape))
