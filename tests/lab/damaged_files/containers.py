"""Safetensors and GGUF as bytes, written by code that checks nothing, and the ways to damage them."""

import json
import math
import struct
from typing import NamedTuple

import numpy as np
from gguf import GGML_QUANT_SIZES
from gguf import GGMLQuantizationType as Kind

_NOISE = np.random.default_rng(0).integers(1, 60, 1 << 21, np.uint8).tobytes()
"""Small finite numbers in every format."""
EDGES = (0, 1, 2, 3, 31, 32, 33, 255, 256, 1 << 16, 1 << 22, (1 << 31) - 1, 1 << 31, 1 << 32, 1 << 62, 1 << 63)
STRANGERS = (None, True, -1, 0.5, 1e308, math.inf, math.nan, 10**400, "", "32", "x", [], [1], [[]], ["x"], {}, {"a": 1})
DTYPES = ("F32", "F16", "BF16", "F64", "I64", "I32", "U8", "BOOL", "F8_E4M3", "F4")
GGUF_FORMATS = {kind.name: (int(kind), *GGML_QUANT_SIZES[kind]) for kind in Kind}
GGUF_FORMATS |= {"Q2_0": (42, 64, 18), "legacy Q2_0": (42, 128, 34), "PQ2_0": (142, 128, 34), "PTQ1_0": (143, 128, 28)}
GGUF_FORMATS["Q2_0 with equal scales"] = GGUF_FORMATS["Q2_0"]
"""Each format's number in a file, and the weights and the bytes of its blocks."""


class Tensor(NamedTuple):
    """kind: a dtype of safetensors, or a format of GGUF."""

    kind: str
    shape: tuple
    data: bytes


def filled(kind, shape):
    """With as many bytes as the shape needs, but no more than a tiny model has."""
    _, numbers, size = GGUF_FORMATS.get(kind, (None, 1, 1))
    data = _NOISE[: max(0, math.prod(shape) // numbers * size)]
    if kind == "Q2_0 with equal scales":
        data = data[:size] * (len(data) // size)
    return Tensor(kind, tuple(shape), data)


def bent(random, number):
    """A neighbour of it, a multiple, or an edge of some integer type."""
    near = number + 1, number - 1, number + 32, number - 32, 2 * number, number // 2, 4096 * number, -number
    return random.choice(near) if random.random() < 0.6 else random.choice((*EDGES, (1 << 64) - 32))


def bend_json(random, parent, key):
    """Change a value, or one within it."""
    value, chance = parent[key], random.random()
    if isinstance(value, list | dict) and value and chance < 0.8:
        bend_json(random, value, random.choice(list(value) if isinstance(value, dict) else range(len(value))))
    elif type(value) is int and chance < 0.7:
        parent[key] = bent(random, value)
    elif value in DTYPES and chance < 0.7:
        parent[key] = random.choice(DTYPES)
    elif chance > 0.95:
        del parent[key]
    else:
        parent[key] = json.loads(json.dumps(random.choice(STRANGERS)))


def bend_tensors(random, tensors, kinds, further):
    """A change after which the container is still valid. further: names that other models have."""
    name = random.choice(list(tensors))
    kind, shape, data = tensors[name]
    match random.randrange(6):
        case 0:
            del tensors[name]
        case 1:
            tensors[random.choice(further)] = filled(kind, random.choice([shape, (1,), (32,), (1, 32), (3, 5)]))
        case 2:
            tensors[name] = filled(random.choice(kinds), shape)
        case 3:
            tensors[name] = filled(kind, random.choice([shape[::-1], (1, *shape), (math.prod(shape),), (), (0,)]))
        case 4:
            tensors[name] = filled(kind, [random.choice([size, size // 2, size + 1, size + 32]) for size in shape])
        case 5:
            tensors[name] = Tensor(kind, shape, random.choice([random.randbytes, bytes, b"\xff".__mul__])(len(data)))


def bend_bytes(random, content, header):
    """Damage that knows no structure, mostly in the first `header` bytes."""
    at = random.randrange(min(len(content), random.choice([24, header, header, len(content)])) or 1)
    return random.choice(
        [
            content[:at],
            content[:at].ljust(len(content), b"\0"),
            content[:at] + random.randbytes(1) + content[at + 1 :],
            content[:at] + b"\xff" * 8 + content[at + 8 :],
            content[:at] + content[at + 1 :],
        ]
    )


def safetensors(random, tensors, damage):
    """damage: 'header' and 'bytes' are done here."""
    header, end = {}, 0
    for name, (dtype, shape, data) in tensors.items():
        header[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [end, end := end + len(data)]}
    root = [header]
    if "header" in damage:
        bend_json(random, *((header, random.choice(list(header))) if random.random() < 0.95 else (root, 0)))
    text = json.dumps(root).encode()[1:-1] + b" " * random.randrange(8)  # so that tensors have any alignment
    content = b"".join([struct.pack("<Q", len(text)), text, *(tensor.data for tensor in tensors.values())])
    return bend_bytes(random, content, len(text)) if "bytes" in damage else content


def gguf(random, metadata, tensors, damage):
    """As `safetensors`. Each integer of the header is a pair of its width and its value until the end."""
    fields, offset = [b"GGUF", (4, 3), (8, len(tensors)), (8, len(metadata))], 0
    for key, value in metadata.items():
        fields += [*_encoded(key)[1:], *_encoded(value)]
    for name, (kind, shape, data) in tensors.items():
        fields += [*_encoded(name)[1:], (4, len(shape)), *((8, size) for size in shape[::-1])]
        fields += [(4, GGUF_FORMATS[kind][0]), (8, offset)]
        offset += len(data) + -len(data) % 32
    if "header" in damage:
        at = random.choice([at for at, field in enumerate(fields) if isinstance(field, tuple)])
        fields[at] = (
            fields[at][0],
            random.choice([bent(random, fields[at][1]), random.choice([*range(44), 142, 143, 255])]),
        )
    header = b"".join(f if isinstance(f, bytes) else (f[1] % 256 ** f[0]).to_bytes(f[0], "little") for f in fields)
    content = b"".join(part + bytes(-len(part) % 32) for part in (header, *(one.data for one in tensors.values())))
    return bend_bytes(random, content, len(header)) if "bytes" in damage else content


def _encoded(value):
    """The number of its type, then its fields."""
    match value:
        case bool():
            return [(4, 7), (1, int(value))]
        case int():
            return [(4, 4), (4, value)] if 0 <= value < 1 << 32 else [(4, 11 if value < 0 else 10), (8, value)]
        case float():
            return [(4, 12), struct.pack("<d", value)]
        case list():
            items = [_encoded(item) for item in value]
            kind = items[0][0] if items else (4, 4)
            return [(4, 9), kind, (8, len(items)), *(field for item in items for field in item[1:])]
    text = str(value).encode()
    return [(4, 8), (8, len(text)), text]
