"""Caches on disk the small data that start-up derives from a model, so that the next start need not compute it again.

An entry is named by a digest of everything that it depends on, including dspark's version. Its file holds `_MAGIC`, a
checksum of that name and the data, and the data. So an entry that is stale, damaged or renamed is only a miss, and a
folder that cannot be written costs only time. Weights and users' text do not belong here.
"""

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path

import xxhash

from dspark import __version__
from dspark.process.files.shared_files import put_bytes
from dspark.process.files.user_folders import user_folder

FOLDER_VARIABLE = "DSPARK_DERIVED_CACHE"
MAX_TOTAL_BYTES = 128 << 20
MAX_ENTRY_BYTES = MAX_TOTAL_BYTES // 2
MAX_ENTRIES = 256
_MAGIC = b"dspark derived data\n"
_HEADER_BYTES = len(_MAGIC) + xxhash.xxh3_128().digest_size
_ENTRY_NAME = re.compile(r"[\w-]+-[0-9a-f]{64}")


def load(kind: str, key: bytes) -> bytes | None:
    """Return the data that was stored under this kind and key, or None."""
    path = _locate(kind, key)
    try:
        with path.open("rb") as file:
            header = file.read(_HEADER_BYTES)
            data = file.read(min(MAX_ENTRY_BYTES, path.stat().st_size))
    except OSError:
        return None
    if header != _make_header(path, data):
        return None
    with suppress(OSError):
        os.utime(path)  # eviction goes by the last use
    return data


def store(kind: str, key: bytes, data: bytes) -> None:
    """Store data if possible, and evict the least recently used entries beyond the limits."""
    if len(data) > MAX_ENTRY_BYTES:
        return
    path = _locate(kind, key)
    with suppress(OSError):
        put_bytes(path, _make_header(path, data) + data)
        _evict(path.parent)


def folder() -> Path:
    return Path(os.path.expanduser(os.environ.get(FOLDER_VARIABLE) or user_folder("cache") / "derived"))


def _locate(kind: str, key: bytes) -> Path:
    digest = hashlib.sha256(__version__.encode() + xxhash.xxh3_128_digest(key)).hexdigest()
    return folder() / f"{kind}-{digest}"


def _make_header(path: Path, data: bytes) -> bytes:
    checksum = xxhash.xxh3_128(path.name.encode())
    checksum.update(data)
    return _MAGIC + checksum.digest()


def _evict(folder: Path) -> None:
    entries = [(path, path.stat()) for path in folder.iterdir() if _is_entry(path)]
    entries.sort(key=lambda entry: entry[1].st_mtime_ns, reverse=True)
    total_bytes = 0
    for count, (path, status) in enumerate(entries, 1):
        total_bytes += status.st_size
        if count > MAX_ENTRIES or total_bytes > MAX_TOTAL_BYTES:
            path.unlink(missing_ok=True)


def _is_entry(path: Path) -> bool:
    """Return whether dspark has written this file. The user may have named a folder with other files."""
    if not (_ENTRY_NAME.fullmatch(path.name) and path.is_file()):
        return False
    with path.open("rb") as file:
        return file.read(len(_MAGIC)) == _MAGIC
