"""Tasks as any host could send them."""

import hashlib

import msgpack

from dspark_proto.join.messages import decode, encode
from dspark_proto.join.task import Task

CONTENT = b"x" * 4096


def piece(offset=0, size=4096, content=CONTENT):
    return {"offset": offset, "size": size, "digest": hashlib.sha256(content).digest()}


def file(name="model.safetensors", content=CONTENT, **changes):
    return {"name": name, "size": len(content), "pieces": [piece(0, len(content), content)], **changes}


def heard(*files, **fields):
    kind = encode(Task(number=1, target=""))[:1]
    return decode(kind + msgpack.packb({"number": 1, "target": "m", "target_files": files, **fields}))
