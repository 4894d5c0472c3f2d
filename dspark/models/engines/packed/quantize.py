"""Quantises a float checkpoint at load, for the packed (CPU) engine's `--quantization` and for draft models.

`quantized` only marks each matrix with its new format, as `packed_kind`. `convert_rows` converts it later, while the
weights are loaded piece by piece. Vectors such as norms stay in floats. The formats are GGUF's, so the kernels read
them as they read a quantised file.
"""

from collections.abc import Iterable, Iterator
from copy import replace

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.models.config import ModelConfigError
from dspark.models.files.stored_tensor import StoredTensor, as_floats, format_name
from dspark.native import step_library

NONE = "none"
FIVE_BITS = "int5"
"""A quantisation for draft models only, which covers embedding and LM head too."""
_LAYER_FORMATS = {"int8": Kind.Q8_0, "int4": Kind.Q4_1}
_EMBEDDING_FORMAT = Kind.Q8_0
"""The format of embedding and LM head, which would lose the most in 4 bits."""
_UNQUANTIZED_SUFFIXES = tuple(
    f"{name}.weight" for name in ("mlp.router", "conv1d", "in_proj_a", "in_proj_b", "mixer.inject")
)
"""The small matrices that are never quantised.

A rounded router would choose other experts. The errors of the other matrices would add up in a recurrent state or in
the residual streams.
"""
_FLOAT_FORMATS = frozenset({Kind.F32, Kind.F16, Kind.BF16})
_NATIVE_BITS: dict[int, int] = {Kind.Q8_0: 8, Kind.Q5_1: 5, Kind.Q4_1: 4}
"""The formats that the compiled library makes from bf16, with the bits of their quants."""
_CHUNK_WEIGHTS = 1 << 22


def quantized(stored: Iterable[tuple[str, StoredTensor]], quantization: str) -> Iterator[tuple[str, StoredTensor]]:
    """Yield the tensors, with each matrix marked for its new format.

    `quantization` is "none", "int8", "int4" or `FIVE_BITS`. Raises ModelConfigError for a matrix that is quantised
    already, because the errors would add up.
    """
    for name, tensor in stored:
        if len(tensor.shape) != 2 or quantization == NONE or name.endswith(_UNQUANTIZED_SUFFIXES):
            yield name, tensor
            continue
        if not is_stored_as_floats(tensor):
            raise ModelConfigError(
                f"--quantization {quantization}: the target's file is quantised already ({format_name(tensor.kind)}): "
                "leave the option out, or give a --target in bf16, fp16 or fp32"
            )
        yield name, replace(tensor, packed_kind=int(_choose_format(name, quantization)))


def _choose_format(name: str, quantization: str) -> Kind:
    if quantization == FIVE_BITS:
        # For its size, the value projection adds several times as much error as the other matrices.
        return Kind.Q8_0 if name.endswith("v_proj.weight") else Kind.Q5_1
    return _LAYER_FORMATS[quantization] if name.startswith("model.layers.") else _EMBEDDING_FORMAT


def expanded(stored: Iterable[tuple[str, StoredTensor]]) -> Iterator[tuple[str, StoredTensor]]:
    """Yield the tensors for `--dtype fp32`, with quantised tensors marked to become fp32.

    Tensors in fp16 or bf16 stay, because the kernels widen them without loss.
    """
    for name, tensor in stored:
        yield name, tensor if is_stored_as_floats(tensor) else replace(tensor, packed_kind=int(Kind.F32))


def is_stored_as_floats(tensor: StoredTensor) -> bool:
    return tensor.kind in _FLOAT_FORMATS


def is_quantized(tensor: StoredTensor) -> bool:
    """Return whether the tensor will have integer codes once it is packed."""
    return (tensor.kind if tensor.packed_kind is None else tensor.packed_kind) not in _FLOAT_FORMATS


def convert_rows(tensor: StoredTensor, kind: int) -> np.ndarray:
    """Convert a matrix to the GGUF format `kind`, and return its rows as bytes."""
    rows, inputs = tensor.shape
    native = step_library.library()
    if native and tensor.kind == Kind.BF16 and kind in _NATIVE_BITS and inputs % step_library.BLOCK == 0:
        data = np.ascontiguousarray(tensor.data)
        block_count = data.size // 2 // step_library.BLOCK
        _, block_bytes = gguf.GGML_QUANT_SIZES[Kind(kind)]
        blocks = np.empty((block_count, block_bytes), np.uint8)
        scales = np.empty((block_count, 1 if kind == Kind.Q8_0 else 2), np.float32)
        addresses = (array.ctypes.data for array in (data, blocks, scales))
        native.dspark_step_quantize(*addresses, block_count, _NATIVE_BITS[kind], step_library.threads())
        for field, values in enumerate(scales.T):  # a block begins with its scale and, except in Q8_0, its minimum
            blocks.view(np.float16)[:, field] = values
        return blocks.reshape(rows, -1)
    if (tensor.kind, kind) == (Kind.F32, Kind.F16) and tensor.factors is None:  # this saves two copies for FP8
        return tensor.data.view(np.float32).astype(np.float16).view(np.uint8)
    # Convert in pieces, because an LM head in fp32 can be as large as all layers in 4 bits.
    rows_per_piece = max(1, _CHUNK_WEIGHTS // inputs)
    pieces = (tensor.rows(slice(start, start + rows_per_piece)) for start in range(0, rows, rows_per_piece))
    return np.concatenate([gguf.quantize(as_floats(piece), Kind(kind)).view(np.uint8) for piece in pieces])
