"""An example codec for the frames of proto/SPEC.md (sections 4 and 5), which shares no code with dspark.

A frame is a 48-byte header (the *prefix*), the message's fields in msgpack (the *control*), and binary *bodies*. They
are checked in this order, and the first fault gives the error. The ids and error codes come from `registry.toml`.
`plain_peer` uses this module. To test it alone, run `dspark conformance codec "python proto/examples/plain_codec.py"`.
"""

import json
import struct
import sys
import tomllib
from pathlib import Path

import msgpack
import xxhash
from crc32c import crc32c

REGISTRY = tomllib.loads((Path(__file__).parents[1] / "registry.toml").read_text())
TYPES = {row["name"]: row["id"] for row in REGISTRY["message"]}
NAMES = {number: name for name, number in TYPES.items()}
CODES = {row["name"]: row["code"] for row in REGISTRY["error"]}
NO_KEY = (2**32 - 1, 0, 0)  # the (slot, generation, round) of a frame that belongs to no slot
PREFIX = struct.Struct("<4sBBBBIHHQQIIII")
CRC32C, XXH3_64 = range(1, 3)  # the checksum algorithms
BODY_SIZE = 4  # an index: a body's descriptor is [kind, dtype, rows, entries, size, checksum algorithm, checksum]


class Refused(Exception):
    """A received frame breaks a rule. The exception's text is the name of the error code."""


def require(holds, code):
    """Raise `Refused` with the error's name `code` unless the condition `holds`."""
    if not holds:
        raise Refused(code)


# Each of these functions but `is_text` builds a check, which returns whether a decoded value is valid.


def uint(high, low=0):
    return lambda value: type(value) is int and low <= value <= high


def one_of(registry):
    return lambda value: type(value) is int and value in {row.get("id", row.get("code")) for row in REGISTRY[registry]}


def binary(low, high=None):
    return lambda value: type(value) is bytes and low <= len(value) <= (high or low)


def is_text(value):
    return type(value) is str and len(value) <= 96 and value.isascii() and (value == "" or value.isprintable())


def list_of(low, high, check):
    return lambda value: type(value) is list and low <= len(value) <= high and all(map(check, value))


def record(*checks):
    """Check a list with one value for each of `checks`."""
    return lambda value: (
        type(value) is list
        and len(value) == len(checks)
        and all(check(item) for check, item in zip(checks, value, strict=True))
    )


# The valid fields of each message, in the order in which SPEC.md lists them.
U8 = uint(2**8 - 1)
U16 = uint(2**16 - 1)
U32 = uint(2**32 - 1)
U64 = uint(2**64 - 1)
MS = uint(600_000, 1)
TOKEN = POSITION = uint(2**31 - 1)
SESSION = U64
EPOCH = U64
HASH = binary(32)
DIGEST = binary(8)
CODE = one_of("error")
CAUSE = one_of("cause")
# slots, depth, support, rounds in flight, credit rows, heartbeat, step deadline
CAPACITIES = uint(1024, 1), uint(32, 1), uint(256, 1), uint(1024, 2), uint(2**24, 1), MS, MS
BODY = record(one_of("body"), one_of("dtype"), uint(4096), uint(2**26), uint(2**26), one_of("checksum"), DIGEST)
BODIES = list_of(0, 32, BODY)
ITEM = record(
    SESSION,
    uint(1023),
    uint(2**63 - 1),
    U32,
    TOKEN,
    POSITION,
    DIGEST,
    uint(32, 1),
    one_of("lane"),
    U32,
    U8,
    TOKEN,
    POSITION,
    uint(4096),
)
COMPAT = {
    "vocab_size": uint(2**31 - 1, 1),
    "token_map_hash": HASH,
    "draft_identity": is_text,
    "target_identity": is_text,
    "tokenizer_hash": HASH,
    "tap_layers": list_of(0, 16, U16),
    "tap_dtype": uint(2, 1),
    "tap_width": uint(65536),
    "draft_layout": one_of("draft_layout"),
    "semantic_id": one_of("semantic"),
    "verifier_id": one_of("verifier"),
    "rng_abi": one_of("rng"),
    "precision": one_of("precision"),
    "lanes": uint(7, 1),
    "wire_major": U16,
}
FIELDS = {
    "HELLO": record(
        list_of(1, 8, U16), HASH, binary(1, 1024), EPOCH, U32, *CAPACITIES, uint(2**16 - 1, 1), U32, U64, binary(0, 64)
    ),
    "ACCEPT": record(U16, HASH, EPOCH, EPOCH, U32, *CAPACITIES, one_of("checksum"), U32, U32, U64, binary(0, 32)),
    "REJECT": record(EPOCH, EPOCH, U32, CODE, is_text, is_text, is_text),
    "CHALLENGE": record(EPOCH, EPOCH, U32, HASH),
    "OPEN": record(
        SESSION, U64, uint(100_000_000), one_of("support"), one_of("lane"), U8, POSITION, DIGEST, U32, U32, U32
    ),
    "CONTEXT": record(SESSION, POSITION, uint(4096, 1), BODIES),
    "STEP": record(list_of(1, 32, ITEM), BODIES),
    "ROW": record(SESSION, EPOCH, uint(31), uint(32, 1), uint(32, 1), uint(256), one_of("representation"), BODIES),
    "COMPLETION": record(SESSION, EPOCH, POSITION, U32, DIGEST, U8, uint(32), U32, DIGEST, U32),
    "COMMIT": record(SESSION, uint(32), TOKEN, POSITION, DIGEST),
    "RESET": record(SESSION, CAUSE, POSITION, DIGEST),
    "CANCEL": record(SESSION, CAUSE),
    "CLOSE": record(SESSION, CAUSE),
    "PING": record(EPOCH, U64),
    "PONG": record(EPOCH, U64, uint(1000), U64),
    "DRAIN": record(EPOCH, MS),
    "ERROR": record(CODE, one_of("scope"), SESSION, is_text),
    "STATS": record(EPOCH, uint(1), uint(1024), uint(1024), uint(1024), U64, list_of(0, 128, record(CODE, U64))),
}


def aligned(length):
    return -(-length // 64) * 64


def pack(values):
    return msgpack.packb(values, use_bin_type=True)


def unpack(data):
    """Decode a control section. It is NONCANONICAL unless encoding the values again gives the same bytes."""
    try:
        values = msgpack.unpackb(data, max_array_len=128, max_map_len=0, max_ext_len=0)
    except Exception:
        raise Refused("NONCANONICAL") from None
    require(type(values) is list and has_only_allowed_types(values, 3) and pack(values) == data, "NONCANONICAL")
    return values


def has_only_allowed_types(values, depth):
    """Return whether all values are integers, byte strings, texts, or lists of such, at most `depth` lists deep."""
    return depth > 0 and all(
        has_only_allowed_types(item, depth - 1) if type(item) is list else type(item) in (int, bytes, str)
        for item in values
    )


def checksum(kind, data):
    return (xxhash.xxh3_64_intdigest(data) if kind == XXH3_64 else crc32c(data)).to_bytes(8, "little")


def encode(name, key, control, bodies=()):
    """Return the frame of the message `name`. `key` is (slot, generation, round), and `control` lists its fields."""
    slot, generation, round_ = key
    packed = pack(control)
    padded = [body + bytes(aligned(len(body)) - len(body)) for body in bodies]
    sizes = len(packed), len(bodies), 0, sum(map(len, padded))
    head = PREFIX.pack(b"DSPK", 2, 0, TYPES[name], 0, *sizes, generation, slot, round_, crc32c(packed), 0)[:44]
    start = head + struct.pack("<I", crc32c(head)) + packed
    return b"".join((start, bytes(aligned(len(start)) - len(start)), *padded))


def read_prefix(frame):
    """Check the prefix (section 4.1). Return the message's name, its key, and the fields that later checks need."""
    require(len(frame) >= 48, "WRONG_SIZE")
    fields = PREFIX.unpack_from(frame)
    magic, major, _, kind, flags, control_bytes, body_count, reserved, body_bytes = fields[:9]
    generation, slot, round_, control_crc, prefix_crc = fields[9:]
    require(magic == b"DSPK", "BAD_MAGIC")
    require(prefix_crc == crc32c(frame[:44]), "BAD_PREFIX_CRC")
    require(major == 2, "BAD_VERSION")
    require(kind in NAMES, "UNKNOWN_TYPE")
    require(not flags and not reserved, "RESERVED_NOT_ZERO")
    require(0 < control_bytes <= 4096 and body_count <= 32 and body_bytes <= 2**26, "LIMIT_EXCEEDED")
    require(body_bytes % 64 == 0 and bool(body_bytes) == bool(body_count), "WRONG_SIZE")
    return NAMES[kind], (slot, generation, round_), (control_bytes, body_count, body_bytes, control_crc)


def read_control(frame, name, prefix_fields):
    """Check and return the fields of the message `name`. `prefix_fields` is `read_prefix`'s last result."""
    control_bytes, body_count, body_bytes, control_crc = prefix_fields
    require(len(frame) == aligned(48 + control_bytes) + body_bytes, "WRONG_SIZE")
    packed = frame[48 : 48 + control_bytes]
    require(crc32c(packed) == control_crc, "BAD_CONTROL_CRC")
    control = unpack(packed)
    require(FIELDS[name](control), "BAD_FIELD")
    require(name != "STEP" or len({slot for _, slot, *_ in control[0]}) == len(control[0]), "BAD_FIELD")
    require(not any(frame[48 + control_bytes : aligned(48 + control_bytes)]), "BAD_PADDING")
    sizes = [body[BODY_SIZE] for body in control[-1]] if name in ("CONTEXT", "STEP", "ROW") else []
    require(len(sizes) == body_count and sum(map(aligned, sizes)) == body_bytes, "BAD_DESCRIPTOR")
    return control


def read_bodies(frame, descriptors):
    """Check and yield the bodies that `descriptors` describe, which are at the end of `frame`."""
    start = len(frame) - sum(aligned(descriptor[BODY_SIZE]) for descriptor in descriptors)
    for *_, size, kind, expected in descriptors:
        body = frame[start : start + size]
        end = start + aligned(size)
        require(not any(frame[start + size : end]), "BAD_PADDING")
        require(checksum(kind, body) == expected, "BAD_BODY_CHECKSUM")
        yield body
        start = end


def decode(frame):
    """Decode a whole frame to (name, key, control, bodies). Raises `Refused`."""
    name, key, prefix_fields = read_prefix(frame)
    control = read_control(frame, name, prefix_fields)
    _, body_count, _, _ = prefix_fields
    return name, key, control, list(read_bodies(frame, control[-1] if body_count else []))


def extend_digest(digest, tokens):
    """Return the running hash of a text (section 7.3) after it has grown by `tokens`."""
    for token in tokens:
        digest = checksum(XXH3_64, digest + struct.pack("<I", token))
    return digest


def as_json(value):
    if type(value) is bytes:
        return {"hex": value.hex()}
    return [as_json(item) for item in value] if type(value) is list else value


def from_json(value):
    if type(value) is dict:
        return bytes.fromhex(value["hex"])
    return [from_json(item) for item in value] if type(value) is list else value


def answer(request):
    """Return the reply to one request of `dspark conformance codec` (docs/guides/implement-a-peer.md, step 2)."""
    data = bytes.fromhex(request.get("hex", ""))
    operation = request["op"]
    if operation == "decode":
        name, key, control, bodies = decode(data)
        value = {"type": name, "key": key, "control": as_json(control), "bodies_hex": [body.hex() for body in bodies]}
        return {"ok": True, "value": value, "canonical_hex": encode(name, key, control, bodies).hex()}
    if operation == "encode":
        bodies = [bytes.fromhex(body) for body in request["bodies_hex"]]
        frame = encode(request["type"], request["key"], from_json(request["control"]), bodies)
        return {"ok": True, "canonical_hex": frame.hex()}
    if operation == "checksum":
        kind = {row["name"]: row["id"] for row in REGISTRY["checksum"]}[request["kind"]]
        return {"ok": True, "value": {"checksum_hex": checksum(kind, data).hex()}}
    if operation == "digest":
        digest = extend_digest(bytes.fromhex(request.get("start_hex", "00" * 8)), request["tokens"])
        return {"ok": True, "value": {"digest_hex": digest.hex()}}
    return {"unsupported": True}


def serve_requests(source, sink):
    """Answer requests until `source` ends. Each request and each reply is a length (u32) followed by JSON."""
    while len(length := source.read(4)) == 4:
        try:
            reply = answer(json.loads(source.read(int.from_bytes(length, "little"))))
        except Refused as refusal:
            (scope,) = (row["scope"] for row in REGISTRY["error"] if row["name"] == str(refusal))
            reply = {"error_code": str(refusal), "scope": scope}
        data = json.dumps(reply).encode()
        sink.write(len(data).to_bytes(4, "little") + data)
        sink.flush()


if __name__ == "__main__":
    serve_requests(sys.stdin.buffer, sys.stdout.buffer)
