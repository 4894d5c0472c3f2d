"""Random damage to bytes, and to trees of lists and dicts such as JSON and msgpack decode to."""

import copy

INTEGERS = (-1, 0, 1, 2, 3, 7, 15, 16, 17, 63, 64, 65, 255, 256, 257, 1000, 2**15, 2**16, 2**31 - 1, 2**31, 2**32)
HUGE_INTEGERS = (2**40, 2**62, 2**63 - 1, 2**64 - 1, -(2**31), -(2**63))
FLOATS = (0.0, -1.0, 0.5, 5e-324, 1e-300, 1e300)
TEXTS = ("", " ", "a" * 5000, "\0", "\x1b[2J", "ü€😀", "data:", "data:,", "data:image/png;base64,", "====")


def damage_bytes(random, data):
    """Return `data` with one change: a flipped bit, an extreme number, a cut, or a piece that is added or removed."""
    start = random.randrange(len(data) + 1)
    stop = min(len(data), start + random.choice((1, 2, 4, 16, 200)))
    piece = data[start:stop]
    match random.randrange(7):
        case 0:
            piece = bytes(byte ^ 1 << random.randrange(8) for byte in piece[:1]) + piece[1:]
        case 1:
            piece = random.randbytes(len(piece))
        case 2:
            piece = bytes([random.choice((0, 0x7F, 0x80, 0xFF))]) * len(piece)
        case 3:
            piece = (random.choice(INTEGERS) % 256 ** len(piece)).to_bytes(len(piece), random.choice(("big", "little")))
        case 4:
            piece *= random.choice((2, 3, 1000))
        case 5:
            piece = b""
        case _:
            return data[:start]
    return data[:start] + piece + data[stop:]


def damage_tree(random, tree):
    """Return a copy of `tree` in which one value is changed, removed or repeated."""
    root = [copy.deepcopy(tree)]
    parent, key = random.choice(list(_list_places(root)))
    action = random.random()
    if action < 0.1 and parent is not root:
        del parent[key]
    elif action < 0.2 and isinstance(parent, list):
        parent[key:key] = [parent[key]] * random.choice((1, 1, 600))
    elif action < 0.8:
        parent[key] = _change_within_type(random, parent[key])
    else:
        value = parent[key]
        parent[key] = random.choice((None, True, 0, 1.5, "", "text", [], {}, [value], {"url": value}, _nest(value)))
    return root[0]


def _list_places(node):
    """Yield each container with one of its keys. Of a long list only a few count, or tokens would get all damage."""
    keys = list(node) if isinstance(node, dict) else range(len(node))
    for key in keys if len(keys) < 12 else (keys[0], keys[-1]):
        yield node, key
        if isinstance(node[key], dict | list):
            yield from _list_places(node[key])


def _change_within_type(random, value):
    match value:
        case bool():
            return not value
        case int() | None:
            near = [min(max(-(2**63), (value or 0) + step), 2**63) for step in (-16, -2, -1, 1, 2, 16)]
            return random.choice(random.choice((near, near, INTEGERS, HUGE_INTEGERS)))
        case float():
            return random.choice(FLOATS)
        case bytes():
            return damage_bytes(random, value)
        case str() if random.random() < 0.6:
            return damage_bytes(random, value.encode()).decode(errors="replace")
        case str():
            return random.choice(TEXTS)
        case _:
            return type(value)()


def _nest(value):
    for _ in range(50):
        value = [value]
    return value
