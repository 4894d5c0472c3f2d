"""Writes models into a cache of the hub, without a hub."""

import hashlib
import os
import struct

from tests.dspark.hub.local_hub import COMMIT
from tests.dspark.hub.other_programs import put


def cache_files(cache, repository, files):
    """Store files as the hub's client does, and return their snapshot."""
    folder = cache / f"models--{repository.replace('/', '--')}"
    put(folder / "refs" / "main", COMMIT)
    snapshot = folder / "snapshots" / COMMIT
    snapshot.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        blob = put(folder / "blobs" / hashlib.sha256(content).hexdigest())
        blob.write_bytes(content)
        link = snapshot / name
        link.parent.mkdir(exist_ok=True)
        link.symlink_to(os.path.relpath(blob, link.parent))
    return snapshot


def gguf_header(architecture, **values):
    """Return a GGUF without tensors. The `values` are texts or integers of the architecture."""

    def text(value):
        return struct.pack("<Q", len(value)) + value.encode()

    fields = {"general.architecture": architecture, **{f"{architecture}.{key}": one for key, one in values.items()}}
    content = struct.pack("<4sIQQ", b"GGUF", 3, 0, len(fields))
    for key, value in fields.items():
        is_text = isinstance(value, str)
        content += text(key) + (struct.pack("<I", 8) + text(value) if is_text else struct.pack("<II", 4, value))
    return content + bytes(-len(content) % 32)
