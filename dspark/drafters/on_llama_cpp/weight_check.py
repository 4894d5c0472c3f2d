"""Finds NaNs and infinities in a drafter's GGUF, without dequantising it.

A drafter with one such weight loads, and then fails in every round.
"""

import numpy as np
from gguf import GGMLQuantizationType as Format

from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.stored_tensor import block_sizes

_FP16_EXPONENT = 0x7C00
_FP32_EXPONENT = 0x7F80
"""The exponent's bits in the upper half of an fp32, which is a bf16."""
_FLOAT_WORDS_IN_BLOCK: dict[int, slice] = {
    Format.F32: slice(1, 2),
    Format.Q2_K: slice(-2, None),
    **dict.fromkeys((Format.F16, Format.BF16, Format.Q8_0, Format.Q5_0, Format.Q4_0), slice(1)),
    **dict.fromkeys((Format.IQ4_NL, Format.IQ4_XS), slice(1)),
    **dict.fromkeys((Format.Q5_1, Format.Q4_1, Format.Q5_K, Format.Q4_K), slice(2)),
    **dict.fromkeys((Format.Q6_K, Format.Q3_K), slice(-1, None)),
}
"""The 16-bit words of a block that hold an exponent, by format. Of a quantised block, only the scales are floats."""
_CHUNK_BYTES = 1 << 22


def check_finite(container: GgufContainer) -> None:
    """Raise ModelConfigError if a weight in one of the usual formats is not finite."""
    for name, tensor in container.tensors.items():
        ggml_type = int(tensor.tensor_type)
        if ggml_type in _FLOAT_WORDS_IN_BLOCK and not _is_finite(tensor.data, ggml_type):
            raise ModelConfigError(f"{name} in {container.path} has NaNs or infinities: fetch or convert it again")


def _is_finite(data: np.ndarray, ggml_type: int) -> bool:
    _, block_bytes = block_sizes(ggml_type)
    blocks = data.reshape(-1).view("<u2").reshape(-1, block_bytes // 2)
    exponent = _FP32_EXPONENT if ggml_type in (Format.F32, Format.BF16) else _FP16_EXPONENT
    blocks_per_chunk = _CHUNK_BYTES // block_bytes
    for first in range(0, len(blocks), blocks_per_chunk):
        chunk = blocks[first : first + blocks_per_chunk]
        with read_once(chunk):
            # All exponent bits are set only in a NaN or an infinity.
            if ((chunk[:, _FLOAT_WORDS_IN_BLOCK[ggml_type]] & exponent) == exponent).any():
                return False
    return True
