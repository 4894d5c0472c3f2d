"""The byte diagrams of packed weights are true: a reader that follows them recovers the weights of the GGUF tensor.

The order and the sizes of the fields are parsed from the table in `weight_layout.h`. The order of the bits is written
here from its other diagrams, and from those in `gemm_k_quants.h`.
"""

import ctypes
import io
import re
from functools import partial

import gguf
import numpy as np
import pytest

from dspark.models.engines.packed.weights import Panels
from dspark.models.files.stored_tensor import NewerFormat
from dspark.native import step_library
from tests.dspark.models.engines.packed.random_weights import FLOATS, Kind, stored
from tests.dspark.native.compiler import NATIVE

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built"),
]

MATMUL = NATIVE / "step" / "matmul"
TABLE_ROW = r"^ \*   (\w+) +(\|.*?\|)?  +(\| [^\n]*qs:.*\|)  "
DIAGRAMS = {
    layout: (header, block)
    for layout, header, block in re.findall(TABLE_ROW, (MATMUL / "weight_layout.h").read_text(), re.MULTILINE)
}
CODEBOOKS = {
    **dict.fromkeys(("MXFP4", "NVFP4"), np.array(gguf.quants.MXFP4.kvalues) / 2),
    **dict.fromkeys(("IQ4_NL", "IQ4_XS"), np.array(gguf.quants.IQ4_NL.kvalues)),
    "Q3_K": np.arange(8) - 4,
    "TQ": np.arange(4) - 1,
}
ZERO_POINTS = {"Q4_0": 8, "Q6_K": 32, "Q8_0": 128, "Q2_G128": 1, "Q2_G64": 1}
GGUF_TYPES = {"TQ": Kind.TQ2_0, "Q2_G128": NewerFormat.PQ2_0, "Q2_G64": NewerFormat.Q2_0}
BLOCKS_PER_HEADER = {"Q2_G128": 4, "Q2_G64": 2}
COLUMN = 6
INTERLEAVING_SETS = ("plain", "avx2", "avx512")
"""The instruction sets that multiply as PMADDUBSW does."""


class PackedColumn:
    """Reads one column of a matrix's first panel, field by field."""

    def __init__(self, tensor, instructions, int8):
        panels = Panels({"w": tensor}, instructions)
        matrix = panels.matrix("w", int8_activations=int8)
        self.instructions = instructions
        self.columns = step_library.PANEL_COLUMNS[panels.instruction_set_id]
        self.panel = io.BytesIO(ctypes.string_at(matrix.panels, self.columns * matrix.column_bytes))

    def read_columns(self, size, count):
        """Return the bytes of the next `count` fields of all columns, as [columns, count, size]."""
        data = np.frombuffer(self.panel.read(count * self.columns * size), np.uint8)
        return data.reshape(count, self.columns, size).transpose(1, 0, 2).copy()

    def read(self, size, count=1):
        """Return the bytes of the next `count` fields, as [count, size]."""
        return self.read_columns(size, count)[COLUMN]

    def read_quants(self, word_count, decode):
        """Return the quants in the next words. `decode` takes one lane's words, and returns their quants."""
        lanes = np.array([decode(words) for words in self.read_columns(4, word_count)])
        if self.instructions != "neon_i8mm":
            return lanes[COLUMN]
        first_lane = COLUMN - COLUMN % 4
        zipped = lanes[first_lane : first_lane + 4].reshape(4, -1, 2, 4)  # [lane, octet, group in octet, input]
        octets = zipped.transpose(1, 2, 0, 3).reshape(-1, 4, 8)  # [octet, column, input]
        return octets[:, COLUMN % 4].ravel()

    def read_fields(self, diagram, decode=None):
        fields = {}
        for name, count, size in re.findall(r"(\w+):(?:(\d)x)?(\d)", diagram):
            if count:
                fields[name] = self.read_quants(int(count), decode)
            else:
                data = self.read(int(size))
                dtype = {"d": np.float16, "dmin": np.float16, "sc": np.int8}.get(name.rstrip("01"), np.uint8)
                fields[name] = data.view(dtype).item()
            if name.endswith("1"):
                fields[name[:-1]] = np.repeat([fields[name[:-1] + "0"], fields[name]], 16)
        return fields


def quants_in(words, int8):
    """Return the 32 quants in `words` [bits per quant, 4 bytes]."""
    bits = len(words)
    if bits == 3:
        groups = [word >> shift & 7 for word in words for shift in (0, 3)]
        groups += [words[i] >> 6 | (words[2] >> (6 + i) & 1) << 2 for i in (0, 1)]
    else:
        words = words if int8 else words.view(np.uint16)
        groups = [word >> shift & (2**bits - 1) for word in words for shift in range(0, 8 * words.itemsize, bits)]
    return np.concatenate(groups).astype(int)


def indices_in(words, int8):
    """Return the 32 codebook indices in `words`."""
    return quants_in(words if int8 else words[:, [0, 2, 1, 3]], int8=True)


def block_weights(layout, fields, unsigned):
    quants = fields["qs"]
    if layout in CODEBOOKS:
        scale = 2.0 ** (fields["e"] - 127) if "e" in fields else fields["d"] * fields.get("sc", 1)
        return scale * CODEBOOKS[layout][quants]
    if "qh" in fields:
        quants |= fields["qh"] << 4
    if layout == "Q8_0" and not unsigned:
        return fields["d"] * quants.astype(np.int8)
    if layout in ZERO_POINTS:
        return fields["d"] * fields.get("sc", 1) * (quants - ZERO_POINTS[layout])
    if "sm" in fields:
        return fields["d"] * (fields["sm"] & 15) * quants - fields["dmin"] * (fields["sm"] >> 4)
    if "m" in fields:
        return fields["d"] * fields["sc"] * quants - fields["dmin"] * fields["m"]
    return fields["d"] * quants + fields["dmin"]


def sub_blocks(column, quants):
    """Return [2 sub-blocks, their quants]. With PMADDUBSW, each group has two quants of each."""
    if column.instructions in INTERLEAVING_SETS:
        quants = np.reshape(quants, (-1, 2, 2)).transpose(1, 0, 2)
    return np.reshape(quants, (2, -1))


def read_q4_k_for_int8(column, header):
    for _ in range(4):
        scales = column.read(2).T
        first_groups = column.read_quants(4, partial(quants_in, int8=True))
        mins = column.read(2).T
        last_groups = column.read_quants(4, partial(quants_in, int8=True))
        yield header["d"] * scales * sub_blocks(column, [first_groups, last_groups]) - header["dmin"] * mins


def unsigned_six_bits(words):
    a, b, c = words.view(np.uint32)
    return (np.concatenate([a, b, c, a >> 2 ^ b >> 4 ^ c >> 6]).view(np.uint8) & 63).astype(int) - 32


def signed_six_bits(words):
    a, b, c = words
    fourth = (a & 3) << 2 | (b & 3) << 4 | (c & 3) << 6
    return np.concatenate([a, b, c, fourth]).view(np.int8) >> 2


def read_q6_k_for_int8(column, header):
    decode = signed_six_bits if column.instructions.startswith("neon") else unsigned_six_bits
    for _ in range(8):
        scales = column.read(2).view(np.int8).T
        yield header["d"] * scales * sub_blocks(column, [column.read_quants(3, decode) for _ in range(2)])


WITH_INTEGER_SCALES = {"Q4_K": read_q4_k_for_int8, "Q6_K": read_q6_k_for_int8}


def test_every_layout_with_kernels_has_a_diagram():
    layout_with_kernel = r"(?:_LAYOUT\(X, | X\((?=\w+, 1)|\[FORMAT_(?=\w+\] = \{gemm))([A-Z]\w+)"
    assert set(re.findall(layout_with_kernel, (MATMUL / "matmul.h").read_text())) == set(DIAGRAMS)


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("int8", [False, True])
@pytest.mark.parametrize("layout", DIAGRAMS)
def test_quantised_weights_are_where_the_diagrams_say(layout, int8, instructions):
    tensor, values = stored(GGUF_TYPES.get(layout) or Kind[layout])
    column = PackedColumn(tensor, instructions, int8)
    header_diagram, block_diagram = DIAGRAMS[layout]
    is_neon = instructions.startswith("neon")
    unsigned = int8 and not is_neon
    decode = partial(indices_in if layout in CODEBOOKS else quants_in, int8=int8 or is_neon)
    block_count = BLOCKS_PER_HEADER.get(layout, 8)
    for super_block in values[COLUMN].reshape(-1, 32 * block_count):
        header = column.read_fields(header_diagram)
        if int8 and layout in WITH_INTEGER_SCALES:
            found = list(WITH_INTEGER_SCALES[layout](column, header))
        else:
            blocks = [header | column.read_fields(block_diagram, decode) for _ in range(block_count)]
            found = [block_weights(layout, fields, unsigned) for fields in blocks]
        np.testing.assert_allclose(np.ravel(found), super_block, rtol=1e-6)
    assert column.panel.read() == b""


@pytest.mark.parametrize("kind", FLOATS)
def test_float_weights_are_where_the_diagram_says(kind):
    tensor, _ = stored(kind)
    row = tensor.data[COLUMN].reshape(-1, 2 if kind == Kind.F16 else 4)
    assert np.array_equal(PackedColumn(tensor, "plain", int8=False).read(row.shape[1], len(row)), row)
