"""Checks files against the Hugging Face hub's digests, after a download and for `dspark doctor MODEL`.

In the hub's cache, a file of a *snapshot* (one commit's folder) is a symlink to a *blob*, which is named by its digest.
"""

import hashlib
import os
import re
from contextlib import suppress
from pathlib import Path

DIGEST = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
MAX_NON_LFS_BYTES = 10 << 20
"""The size of the largest file that the hub keeps in git. A larger file's git id is the hash of its LFS pointer."""
_MAX_GIT_OBJECT_BYTES = 1 << 30
"""An upper bound on files outside LFS. A larger file whose SHA-256 is wrong is not hashed again as a git object."""
_SHA1_HEX_DIGITS = 40


def matches(file: Path, digest: str) -> bool:
    """Return whether the whole file has this digest.

    The hub uses the content's SHA-256 for a file in LFS, and git's object id for any other file. That id also covers
    a header, and is a SHA-1 or a SHA-256, depending on the repository's format.
    """
    git_header = b"blob %d\0" % file.stat().st_size
    if len(digest) == _SHA1_HEX_DIGITS:
        return _hash_file(file, "sha1", git_header) == digest
    if _hash_file(file, "sha256") == digest:
        return True
    return file.stat().st_size <= _MAX_GIT_OBJECT_BYTES and _hash_file(file, "sha256", git_header) == digest


def _hash_file(file: Path, algorithm: str, header: bytes = b"") -> str:
    hasher = hashlib.new(algorithm, header, usedforsecurity=False)
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, lambda: hasher).hexdigest()


def blob_of(file: Path) -> Path | None:
    """Return the blob to which a file of a snapshot links, or None for any other file."""
    blob = Path(os.path.normpath(file.parent / file.readlink())) if file.is_symlink() else None
    return blob if blob and blob.parent.name == "blobs" and DIGEST.fullmatch(blob.name) else None


def recorded_digest(file: Path) -> str | None:
    """Return the hub's digest, if known, of a file in the cache or from `hf download --local-dir`."""
    if blob := blob_of(file):
        return _digest_from_etag(blob.name, blob)
    with suppress(OSError, ValueError, IndexError):
        digest = (file.parent / ".cache/huggingface/download" / f"{file.name}.metadata").read_text("ascii").split()[1]
        return digest if DIGEST.fullmatch(digest) else None
    return None


def matches_if_known(file: Path, digest: str, etag: str) -> bool:
    """Return whether a file matches the `digest` that the hub lists, or else its ETag. Without either, it passes."""
    expected_digest = digest or _digest_from_etag(etag, file)
    return not expected_digest or matches(file, expected_digest)


def _digest_from_etag(etag: str, file: Path) -> str | None:
    """Return the ETag if it is a digest of the file's content, and not the digest of its LFS pointer."""
    is_pointer = len(etag) == _SHA1_HEX_DIGITS and file.is_file() and file.stat().st_size > MAX_NON_LFS_BYTES
    return etag if DIGEST.fullmatch(etag) and not is_pointer else None
