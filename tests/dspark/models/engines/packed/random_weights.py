"""A random matrix in each GGUF type that the packed engine reads."""

import gguf
import numpy as np

from dspark.models.files.stored_tensor import NewerFormat, StoredTensor, as_floats, block_sizes

Kind = gguf.GGMLQuantizationType

OUTPUTS = 53
INPUTS = 768
FLOATS = (Kind.F32, Kind.F16, Kind.BF16)
# Formats that the library can write itself; blocks of the others are made of random codes.
WRITTEN = (Kind.Q8_0, Kind.Q4_0, Kind.Q4_1, Kind.Q5_0, Kind.Q5_1, Kind.MXFP4)
HIGH_BYTES = {
    **dict.fromkeys([Kind.Q4_K, Kind.Q5_K], (1, 3)),
    **dict.fromkeys([Kind.Q6_K, Kind.Q3_K, Kind.TQ1_0, Kind.TQ2_0, Kind.IQ1_M], (-1,)),
    **dict.fromkeys([Kind.IQ4_NL, Kind.IQ4_XS, Kind.IQ3_S, Kind.IQ3_XXS, Kind.IQ2_S, Kind.IQ2_XS], (1,)),
    **dict.fromkeys([Kind.IQ2_XXS, Kind.IQ1_S], (1,)),
    Kind.Q2_K: (-3, -1),
    Kind.NVFP4: (),
    **dict.fromkeys([NewerFormat.Q2_0, NewerFormat.PQ2_0], (1,)),
    NewerFormat.PTQ1_0: (-1,),
}
"""Where a block has the sign and the exponent of a half."""
CODED = (*WRITTEN, *HIGH_BYTES)


def stored(kind: Kind, outputs: int = OUTPUTS, inputs: int = INPUTS) -> tuple[StoredTensor, np.ndarray]:
    """A random matrix as a file has it, and its values."""
    rng = np.random.default_rng(int(kind))
    if kind in HIGH_BYTES:
        weights, size = block_sizes(kind)
        data = rng.integers(0, 256, (outputs, inputs // weights, size), dtype=np.uint8)
        data[..., HIGH_BYTES[kind]] &= 0x9F  # up to 2^-7, subnormal ones among them
        data = data.reshape(outputs, -1)
    else:
        data = gguf.quantize(rng.standard_normal((outputs, inputs)).astype(np.float32), kind)
    tensor = StoredTensor(int(kind), data.view(np.uint8).reshape(outputs, -1), (outputs, inputs))
    return tensor, as_floats(tensor)
