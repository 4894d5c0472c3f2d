"""The byte diagrams of packed weights are true: a reader that follows them recovers the weights of the GGUF tensor.

The order and the sizes of the fields are parsed from the table in `weight_layout.h`. The order of the bits is written
here from its other diagrams, and from those in `interleaved_k_quants.h`.
"""

import ctypes
import io
import re

import gguf
import numpy as np
import pytest

from dspark.models.engines.packed.weights import Panels
from dspark.models.files.stored_tensor import NewerFormat
from dspark.native import step_library
from tests.models.engines.packed.random_weights import FLOATS, Kind, stored
from tests.native.compiler import NATIVE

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
COLUMN = 5


class PackedColumn:
    """Reads one column of a matrix's first panel, field by field."""

    def __init__(self, tensor, instructions, int8):
        panels = Panels({"w": tensor}, instructions)
        matrix = panels.matrix("w", narrow=int8)
        self.columns = step_library.PANEL_COLUMNS[panels.code]
        self.panel = io.BytesIO(ctypes.string_at(matrix.panels, self.columns * matrix.column_bytes))

    def read(self, size, count=1):
        """Return the bytes of the next `count` fields, as [count, size]."""
        data = np.frombuffer(self.panel.read(count * self.columns * size), np.uint8)
        return data.reshape(count, self.columns, size)[:, COLUMN].copy()

    def read_fields(self, diagram):
        fields = {}
        for name, count, size in re.findall(r"(\w+):(?:(\d)x)?(\d)", diagram):
            data = self.read(int(size), int(count or 1))
            if count:
                fields[name] = data
            else:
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


def block_weights(layout, fields, int8, unsigned):
    if layout in CODEBOOKS:
        words = fields["qs"] if int8 else fields["qs"][:, [0, 2, 1, 3]]
        scale = 2.0 ** (fields["e"] - 127) if "e" in fields else fields["d"] * fields.get("sc", 1)
        return scale * CODEBOOKS[layout][quants_in(words, int8=True)]
    quants = quants_in(fields["qs"], int8)
    if "qh" in fields:
        quants |= quants_in(fields["qh"], int8) << 4
    if layout == "Q8_0" and not unsigned:
        return fields["d"] * quants.astype(np.int8)
    if layout in ZERO_POINTS:
        return fields["d"] * fields.get("sc", 1) * (quants - ZERO_POINTS[layout])
    if "sm" in fields:
        return fields["d"] * (fields["sm"] & 15) * quants - fields["dmin"] * (fields["sm"] >> 4)
    if "m" in fields:
        return fields["d"] * fields["sc"] * quants - fields["dmin"] * fields["m"]
    return fields["d"] * quants + fields["dmin"]


def deinterleave(quants):
    """Return [2 sub-blocks, their quants] from groups that have two quants of each."""
    return np.reshape(quants, (-1, 2, 2)).transpose(1, 0, 2).reshape(2, -1).astype(int)


def read_interleaved_q4_k(column, header):
    for _ in range(4):
        scales = column.read(2).T
        first_groups = quants_in(column.read(4, 4), int8=True)
        mins = column.read(2).T
        last_groups = quants_in(column.read(4, 4), int8=True)
        yield header["d"] * scales * deinterleave([first_groups, last_groups]) - header["dmin"] * mins


def read_interleaved_q6_k(column, header):
    for _ in range(8):
        scales = column.read(2).view(np.int8).T
        words = column.read(4, 6).view(np.uint32).reshape(2, 3)
        groups = np.array([[a, b, c, a >> 2 ^ b >> 4 ^ c >> 6] for a, b, c in words], np.uint32)
        yield header["d"] * scales * (deinterleave(groups.view(np.uint8) & 63) - 32)


INTERLEAVED = {"Q4_K": read_interleaved_q4_k, "Q6_K": read_interleaved_q6_k}


def test_every_layout_with_kernels_has_a_diagram():
    assert set(re.findall(r"(?:_LAYOUT\(X, |\[FORMAT_(?!COUNT))([A-Z]\w+)", (MATMUL / "matmul.h").read_text())) == set(
        DIAGRAMS
    )


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
@pytest.mark.parametrize("int8", [False, True])
@pytest.mark.parametrize("layout", DIAGRAMS)
def test_quantised_weights_are_where_the_diagrams_say(layout, int8, instructions):
    tensor, values = stored(GGUF_TYPES.get(layout) or Kind[layout])
    column = PackedColumn(tensor, instructions, int8)
    header_diagram, block_diagram = DIAGRAMS[layout]
    unsigned = int8 and not instructions.startswith("neon")
    block_count = BLOCKS_PER_HEADER.get(layout, 8)
    for super_block in values[COLUMN].reshape(-1, 32 * block_count):
        header = column.read_fields(header_diagram)
        if int8 and layout in INTERLEAVED and instructions in ("avx2", "avx512"):
            found = list(INTERLEAVED[layout](column, header))
        else:
            blocks = [header | column.read_fields(block_diagram) for _ in range(block_count)]
            found = [block_weights(layout, fields, int8, unsigned) for fields in blocks]
        np.testing.assert_allclose(np.ravel(found), super_block, rtol=1e-6)
    assert column.panel.read() == b""


@pytest.mark.parametrize("kind", FLOATS)
def test_float_weights_are_where_the_diagram_says(kind):
    tensor, _ = stored(kind)
    row = tensor.data[COLUMN].reshape(-1, 2 if kind == Kind.F16 else 4)
    assert np.array_equal(PackedColumn(tensor, "plain", int8=False).read(row.shape[1], len(row)), row)
