"""Reads weights from safetensors or GGUF files into torch tensors, and builds a target's network from them.

A `StoredTensor` is a tensor that is still in its file, and may be quantised. It is dequantised here, one tensor at a
time, to bound the host's memory. `kept_formats` says which matrices stay quantised.
"""

from collections.abc import Iterator, Mapping

import numpy as np
import torch
from gguf import GGMLQuantizationType as Kind
from torch import Tensor

from dspark.models.config import ModelConfigError
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.kept_formats import MatrixFormat, choose_format
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.operators import PLAIN_TORCH, Operators
from dspark.models.engines.on_torch.placing import find_fused_name, prepare_device
from dspark.models.engines.on_torch.support import check_unrotated
from dspark.models.engines.shares import RankShare
from dspark.models.files import hadamard
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.files.target_source import TargetSource
from dspark.models.shapes import EMBED, HEAD, check_target

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "packed": torch.float32, "packed16": torch.float32}
"""The dtype in which torch computes for each `--dtype`. It cannot keep weights packed, and uses fp32 instead."""
EMBED_TENSOR = "model.embed_tokens.weight"


def as_tensor(stored: StoredTensor) -> Tensor:
    """Return a copy without any Hadamard rotation. It is in fp32, unless the file's bf16 can be used as it is."""
    if stored.kind == Kind.BF16 and not stored.rotation:
        return torch.from_numpy(stored.data.copy()).view(torch.bfloat16).reshape(stored.shape)
    if len(stored.shape) != 2:
        return torch.from_numpy(as_floats(stored)).reshape(stored.shape)
    return torch.from_numpy(hadamard.as_unrotated_floats(stored, np.float32))


def read_weights(source: TargetSource, only: frozenset[str] | None = None) -> Iterator[tuple[str, Tensor]]:
    """Yield the source's weights, or those named in `only`, as floats."""
    check_unrotated(source)
    if only is None:
        check_target(source.config, dict(source.stored()))  # before rows are reordered
    for name, stored in source.stored(only):
        yield name, _as_decoder_tensor(source, name, stored)


def read_target_weights(
    source: TargetSource, share: RankShare | None = None, *, keeps_all: bool = False
) -> Iterator[tuple[str, Tensor | Matrix]]:
    """Yield all weights as `joined_weights` takes them. `keeps_all` keeps every format of `kept_formats` quantised.

    With a tensor-parallel `share`, each tensor is cut before it is converted, so that a rank never needs memory for the
    whole tensor.
    """
    check_unrotated(source)
    tensors = dict(source.stored_with_fp8() if keeps_all else source.stored())
    check_target(source.config, tensors)  # before rows are reordered or cut
    fused_with_coded = {
        find_fused_name(name)
        for name, stored in tensors.items()
        if choose_format(name, stored, keeps_all=keeps_all) is not MatrixFormat.FLOATS
    } - {None}
    for name in list(tensors):
        stored = share.stored(name, tensors.pop(name)) if share else tensors.pop(name)
        if (matrix_format := choose_format(name, stored, keeps_all=keeps_all)) is not MatrixFormat.FLOATS:
            yield name, Matrix.from_stored(stored, matrix_format)
        else:
            tensor = _as_decoder_tensor(source, name, stored)
            yield name, Matrix(tensor) if find_fused_name(name) in fused_with_coded else tensor


def _as_decoder_tensor(source: TargetSource, name: str, stored: StoredTensor) -> Tensor:
    """Return floats. Where a GGUF has interleaved the rows of q and k for RoPE, they get Hugging Face's order again."""
    tensor = as_tensor(stored)
    if stored.paired and name.endswith(("q_proj.weight", "k_proj.weight", "q_norm.weight", "k_norm.weight")):
        pairs = tensor.view(-1, source.config.head_dim // 2, 2, *tensor.shape[1:])
        return pairs.transpose(1, 2).reshape(stored.shape)
    return tensor


def load_tensors(
    stored: Mapping[str, StoredTensor], device: str, dtype: torch.dtype, share: RankShare | None = None
) -> dict[str, Tensor]:
    """Load a drafter's weights to a device. A tied LM head shares the embedding's memory, unless ranks cut it."""
    prepare_device(device)
    tied = share is None and {EMBED, HEAD} <= stored.keys() and _are_equal_tensors(stored[EMBED], stored[HEAD])
    weights = {}
    for name in stored:
        if tied and name == HEAD:
            continue
        tensor = share.tensor(name, as_tensor(stored[name])) if share else as_tensor(stored[name])
        weights[name] = tensor.to(device=device, dtype=dtype)
    return weights | {HEAD: weights[EMBED]} if tied else weights


def _are_equal_tensors(first: StoredTensor, second: StoredTensor) -> bool:
    if first.kind != second.kind or first.data.shape != second.data.shape or first.factors is not second.factors:
        return False
    # Compare row by row, since different matrices usually differ in the first row.
    return all(map(np.array_equal, first.data, second.data, strict=True))


def load_target(
    source: TargetSource,
    *,
    device: str,
    dtype: torch.dtype,
    max_positions: int | None = None,
    share: RankShare | None = None,
    operators: Operators = PLAIN_TORCH,
) -> TargetModel:
    """Read every weight and build the network. This takes seconds, so do not call it on the event loop."""
    config = share.sizes(source.config) if share else source.config
    weights = read_target_weights(source, share, keeps_all=operators.takes_all_formats)
    table = source.ngram_table() if config.ngrams else None
    return TargetModel(
        config,
        weights,
        device=device,
        dtype=dtype,
        max_positions=max_positions,
        share=share,
        ngram_table=table,
        operators=operators,
    )


def load_embedding(source: TargetSource) -> Tensor:
    """Load only the target's embedding [vocab, hidden], for a drafter that shares it."""
    for name, tensor in read_weights(source, frozenset({EMBED_TENSOR})):
        if name == EMBED_TENSOR:
            return tensor
    raise ModelConfigError(f"the target {source.name} has no tensor {EMBED_TENSOR}")
