"""A damaged GGUF is refused at once, with the names of file and tensor."""

import struct

import pytest

from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_container import GgufContainer

UINT8, UINT32, TEXT, LIST = 0, 4, 8, 9
F32, Q4_K, Q2_0 = 0, 12, 42


def text(content):
    return struct.pack("<Q", len(content)) + content


def key(name, kind, value):
    return text(name) + struct.pack("<I", kind) + value


def tensor(name=b"w", dimensions=(32, 2), kind=F32, offset=0):
    return text(name) + struct.pack(f"<I{len(dimensions)}QIQ", len(dimensions), *dimensions, kind, offset)


def header(keys=(), tensors=(), counts=None):
    return b"GGUF" + struct.pack("<IQQ", 3, *(counts or (len(tensors), len(keys)))) + b"".join([*keys, *tensors])


def written(tmp_path, content, size=1024):
    with (path := tmp_path / "m.gguf").open("wb") as file:
        file.write(content)
        file.truncate(size)
    return path


def test_a_whole_one_is_read(tmp_path):
    keys = [key(b"a.n", UINT32, struct.pack("<I", 7)), key(b"a.list", LIST, struct.pack("<IQ", TEXT, 1) + text(b"x"))]
    container = GgufContainer(written(tmp_path, header(keys, [tensor()])))
    assert (container.under("a."), container.stored("w").shape) == ({"n": 7, "list": ["x"]}, (2, 32))


def test_liberties_of_converters_are_no_damage(tmp_path):
    keys = [key(b"tokenizer.ggml.padding_token_id", UINT32, b"\xff" * 4)]
    keys += [key(b"tokenizer.ggml.scores", LIST, struct.pack("<IQI", UINT32, 1, 5))]
    assert GgufContainer(written(tmp_path, header(keys))).under("tokenizer.ggml.") == {"scores": [5]}


DAMAGES = {
    "w lies outside": header(tensors=[tensor(dimensions=(262144, 32))]),
    "w lies outside it": header(tensors=[tensor(offset=(1 << 64) - 64)]),  # wraps around into the header
    r"w lies outside it\)": header(tensors=[tensor(dimensions=(1 << 32, 1 << 32))]),  # wraps around to no bytes
    r"w cannot have the shape \[2, 32\] in format 12": header(tensors=[tensor(kind=Q4_K)]),
    "w cannot have the shape .* in format 999": header(tensors=[tensor(kind=999)]),
    r"w cannot have the shape \[0, 32\]": header(tensors=[tensor(dimensions=(32, 0))]),
    "w has 0 dimensions": header(tensors=[tensor(dimensions=())]),
    "w shares bytes with v": header(tensors=[tensor(b"v"), tensor(offset=32)]),
    "key 'k' twice": header([key(b"k", UINT8, b"1")] * 2),
    "bos_token_id has the type text, not integer": header([key(b"tokenizer.ggml.bos_token_id", TEXT, text(b"1"))]),
    "big-endian": b"GGUF" + struct.pack(">IQQ", 3, 0, 0),
}


@pytest.mark.parametrize("said", DAMAGES)
def test_damage_is_named(tmp_path, said):
    path = written(tmp_path, DAMAGES[said])
    with pytest.raises(ModelConfigError, match=f"^{path} .*{said}.*: fetch it again$"):
        GgufContainer(path)


CLAIMS = {
    "claims 1099511627776 tensors": header(counts=(1 << 40, 0)),
    "claims a list of 16777216": header([key(b"k", LIST, struct.pack("<IQ", UINT8, 1 << 24))]),
    "claims a list of 1099511627776": header([key(b"k", LIST, struct.pack("<IQ", TEXT, 1 << 40))]),
    "list of type 9": header([key(b"k", LIST, struct.pack("<IQ", LIST, 1000))]),
    "header is cut off": header([key(b"k", TEXT, struct.pack("<Q", 1 << 28))]),
}


@pytest.mark.parametrize("said", CLAIMS)
def test_huge_counts_are_refused_though_a_large_file_could_hold_them(tmp_path, said):
    with pytest.raises(ModelConfigError, match=said):
        GgufContainer(written(tmp_path, CLAIMS[said], size=1 << 29))  # sparse


def test_text_that_is_no_utf8_names_its_key(tmp_path):
    container = GgufContainer(written(tmp_path, header([key(b"k", TEXT, text(b"\xff"))])))
    with pytest.raises(ModelConfigError, match=r"m\.gguf: k is not in UTF-8"):
        container.required("k")


@pytest.mark.parametrize(
    ("row_counts", "distances", "alignment", "name"),
    [
        ([16, 16], [576, 576], 32, "Q2_0"),
        ([16, 16], [544, 544], 32, "PQ2_0"),
        ([17, 17], [608, 578], 32, "PQ2_0"),  # with padding, except at the end of the file
        ([65, 65], [2304, 2304], 128, "PQ2_0"),
        ([16], [544], 32, "PQ2_0"),
        ([1, 16], [64, 544], 32, "PQ2_0"),  # the first tensor alone could be either
        ([1, 1], [64, 64], 32, "Q2_0"),
    ],
)
def test_distances_tell_the_two_layouts_of_q2_0_apart(tmp_path, row_counts, distances, alignment, name):
    container = GgufContainer(write_q2_0(tmp_path, row_counts, distances, alignment))
    assert {one.tensor_type.name for one in container.tensors.values()} == {name}


@pytest.mark.parametrize(("distances", "said"), [([576, 544], "lies outside"), ([544, 576], "shares bytes")])
def test_a_damaged_q2_0_is_not_taken_for_the_other_layout(tmp_path, distances, said):
    with pytest.raises(ModelConfigError, match=said):
        GgufContainer(write_q2_0(tmp_path, [16, 16], distances, alignment=32))


def write_q2_0(tmp_path, row_counts, distances, alignment):
    """Write tensors with rows of 128 weights. `distances` has the bytes from each one to the next, or to the end."""
    tensors = [tensor(b"w%d" % i, (128, rows), Q2_0, sum(distances[:i])) for i, rows in enumerate(row_counts)]
    content = header([key(b"general.alignment", UINT32, struct.pack("<I", alignment))], tensors)
    return written(tmp_path, content, size=len(content) + -len(content) % alignment + sum(distances))
