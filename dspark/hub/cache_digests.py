"""Whether a file from the hub is still what was downloaded. In the cache, a file's content is named by its digest."""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

from dspark.models.config import ModelConfigError
from dspark.process.shared_files import put_bytes

DIGEST = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
LARGEST_IN_GIT = 10 << 20
"""Git keeps no larger file itself: the id of one is that of the pointer to its content."""
_NOTES, _DAMAGED = "dspark-checked", "damaged"
_SMALL, _LARGE = 64 << 20, 2 << 30


def hasher(digest: str, size: int) -> hashlib._Hash:
    """The hub names large files by SHA-256, and the others as git does."""
    return hashlib.sha256() if len(digest) == 64 else hashlib.sha1(b"blob %d\0" % size, usedforsecurity=False)


def matches(file: Path, digest: str) -> bool:
    """Reads all of it."""
    try:
        with file.open("rb") as opened:
            return hashlib.file_digest(opened, lambda: hasher(digest, file.stat().st_size)).hexdigest() == digest
    except FileNotFoundError:
        return False


def blob_of(file: Path) -> Path | None:
    """What a file of a snapshot links to; None for any other file."""
    blob = Path(os.path.normpath(file.parent / file.readlink())) if file.is_symlink() else None
    return blob if blob and blob.parent.name == "blobs" and DIGEST.fullmatch(blob.name) else None


def recorded_digest(file: Path) -> str | None:
    """Of a file in the cache, or of one that `hf download --local-dir` has written."""
    if blob := blob_of(file):
        return blob.name
    with suppress(OSError, ValueError, IndexError):
        digest = (file.parent / ".cache/huggingface/download" / f"{file.name}.metadata").read_text("ascii").split()[1]
        return digest if DIGEST.fullmatch(digest) else None
    return None


def is_damaged(file: Path) -> bool:
    """Of a file of a snapshot. It is read once, and again when its size or time has changed."""
    if (blob := blob_of(file)) is None:
        return False
    if not blob.is_file():
        return True
    noted, size = _noted(blob), blob.stat().st_size
    # In a cache that takes no notes, every start would read all weights: `dspark doctor MODEL` does that.
    if noted == _stamp(blob) or (noted is None and size > _SMALL and not os.access(blob.parent.parent, os.W_OK)):
        return False
    if size > _LARGE:
        print(f"checking the digest of {file.name}, once ({size / 1e6:,.0f} MB)", file=sys.stderr, flush=True)
    is_whole = matches(blob, blob.name)
    if not is_whole and noted != _DAMAGED and (is_whole := is_edited(file)):
        print(f"{file} was edited in the cache, and is used as it is", file=sys.stderr, flush=True)
    remember(blob, is_whole)
    return not is_whole


def confirm(file: Path, digest: str) -> bool:
    """Whether a file that was just fetched has the listing's digest, or without one that of its blob's name."""
    blob = blob_of(file)
    if blob is None:
        return not digest or matches(file, digest)
    if not digest and (len(blob.name) == 64 or blob.stat().st_size <= LARGEST_IN_GIT):
        digest = blob.name
    if digest and _noted(blob) != _stamp(blob) and not matches(blob, digest):
        return False
    remember(blob, True)
    return True


def is_edited(file: Path) -> bool:
    """People change a config.json or a chat template where it lies. One that is cut or zeroed does not parse."""
    from dspark.models.text.chat_template import ChatTemplate

    try:
        if file.suffix == ".jinja":
            text = file.read_text("utf-8")
            ChatTemplate(text, {})
            return bool(text) and "\0" not in text
        return file.suffix == ".json" and isinstance(json.loads(file.read_bytes()), dict)
    except (ValueError, RecursionError, ModelConfigError):
        return False


def set_aside(file: Path) -> Path | None:
    """A copy of a text file that is about to be fetched again: it may be an edit with a slip in it."""
    if file.suffix in (".json", ".jinja") and (blob := blob_of(file)):
        with suppress(OSError):  # it is missing, or the cache is full or read-only
            content, copy = blob.read_bytes(), _note(blob).with_name(file.name)
            digest = hasher(blob.name, len(content))
            digest.update(content)
            if digest.hexdigest() != blob.name:  # else a quicker rank has made the copy, and fetched the file
                put_bytes(copy, content)
                return copy
    return None


def remember(blob: Path, is_whole: bool) -> None:
    with suppress(OSError):  # a cache may be full or read-only
        put_bytes(_note(blob), (_stamp(blob) if is_whole else _DAMAGED).encode())


def _note(blob: Path) -> Path:
    return blob.parent.parent / _NOTES / blob.name


def _noted(blob: Path) -> str | None:
    with suppress(OSError, ValueError):
        return _note(blob).read_text("ascii")
    return None


def _stamp(blob: Path) -> str:
    status = blob.stat()
    return f"{status.st_size} {status.st_mtime_ns}"
