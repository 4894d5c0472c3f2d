"""Checks files against the hub's digests, after a download and for `dspark doctor MODEL`."""

from __future__ import annotations

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path

DIGEST = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
LARGEST_IN_GIT = 10 << 20
"""The size of the largest file that the hub keeps in git. The id of a larger one is that of its LFS pointer."""


def matches(file: Path, digest: str) -> bool:
    """Return whether the whole file has this digest. The hub uses SHA-256 for large files, and git's id for others."""
    size = file.stat().st_size
    hasher = hashlib.sha256() if len(digest) == 64 else hashlib.sha1(b"blob %d\0" % size, usedforsecurity=False)
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, lambda: hasher).hexdigest() == digest


def blob_of(file: Path) -> Path | None:
    """What a file of a snapshot links to; None for any other file."""
    blob = Path(os.path.normpath(file.parent / file.readlink())) if file.is_symlink() else None
    return blob if blob and blob.parent.name == "blobs" and DIGEST.fullmatch(blob.name) else None


def recorded_digest(file: Path) -> str | None:
    """Return the hub's digest, if known, of a file in the cache or one that `hf download --local-dir` wrote."""
    if blob := blob_of(file):
        is_pointer = len(blob.name) == 40 and blob.is_file() and blob.stat().st_size > LARGEST_IN_GIT
        return None if is_pointer else blob.name
    with suppress(OSError, ValueError, IndexError):
        digest = (file.parent / ".cache/huggingface/download" / f"{file.name}.metadata").read_text("ascii").split()[1]
        return digest if DIGEST.fullmatch(digest) else None
    return None


def confirm(file: Path, digest: str) -> bool:
    """Whether a file that was just fetched has the listing's digest, or without one the digest that the cache names."""
    digest = digest or recorded_digest(file) or ""
    return not digest or matches(file, digest)
