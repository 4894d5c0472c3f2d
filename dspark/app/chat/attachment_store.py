"""Stores the images and text files of saved chats once each, in files that are named by their SHA-256.

Invariants:

- A file holds an image's data URL or a text file's text, in UTF-8. It is synced to disk before a conversation
  refers to it, and is checked against its digest before it is used.
- A file is deleted only if its name is its content's digest, and nothing in the conversations' folder has referred to
  it for `UNUSED_GRACE_S`.
"""

import hashlib
import os
import re
import time
from collections.abc import Iterator, Set
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from dspark import system
from dspark.process.files import shared_files

UNUSED_GRACE_S = 30 * 24 * 3600
"""How long an unused attachment stays, since its conversation may come back from the trash or from another disk."""

_DIGEST = re.compile(r"[0-9a-f]{64}")
_UNUSED_SUFFIX = ".unused"
"""The suffix of an empty marker file. Its modification time is when the attachment was first found unused."""


def compute_digest(content: str) -> str:
    return hashlib.sha256(_encode(content)).hexdigest()


def write_private(path: Path, content: bytes) -> None:
    """Replace a file atomically by one that only its owner can read. The caller holds the folder's lock."""
    with (
        shared_files.replacing(path, path.with_name(f".{path.name}.new"), fsync=True) as temporary,
        open(temporary, "wb", opener=system.open_private) as file,
    ):
        file.write(content)


class AttachmentStore(Struct, frozen=True):
    """The attachments of the conversations in `chats_folder`. Methods that write need that folder's lock."""

    chats_folder: Path

    @property
    def folder(self) -> Path:
        return self.chats_folder / "attachments"

    def read(self, digest: str) -> str | None:
        """Return the content that has this digest, or None if its file is missing, unreadable or damaged."""
        if not (_DIGEST.fullmatch(digest) and os.path.isfile(self.folder / digest)):
            return None
        with suppress(OSError, UnicodeDecodeError):
            raw = (self.folder / digest).read_bytes()
            if hashlib.sha256(raw).hexdigest() == digest:
                return raw.decode(errors="surrogatepass")
        return None

    def keep(self, digest: str, content: str, *, is_verified: bool) -> None:
        """Store `content` unless it is there. With `is_verified`, an existing file is not read. Raises OSError."""
        path = self.folder / digest
        is_stored = path.is_file() if is_verified else self.read(digest) is not None
        if not is_stored:
            self.folder.mkdir(0o700, exist_ok=True)
            write_private(path, _encode(content))
        path.with_suffix(_UNUSED_SUFFIX).unlink(missing_ok=True)

    def delete_unused(self) -> None:
        """Delete the attachments that have long been unused, and mark the newly unused attachments."""
        with suppress(OSError):  # an unreadable file may name any attachment, so nothing is deleted
            if self.folder.is_symlink():  # conversations in other folders may share it
                return
            stored_digests = {path.name for path in self.folder.iterdir() if _DIGEST.fullmatch(path.name)}
            unused_digests = self._find_unused(stored_digests)
            for digest in stored_digests:
                marker = self.folder / f"{digest}{_UNUSED_SUFFIX}"
                if digest not in unused_digests:
                    marker.unlink(missing_ok=True)
                elif not marker.exists():
                    marker.touch(0o600)
                elif time.time() - marker.stat().st_mtime > UNUSED_GRACE_S and self.read(digest) is not None:
                    (self.folder / digest).unlink()
                    marker.unlink()

    def _find_unused(self, digests: Set[str]) -> set[str]:
        """Return the digests that no file mentions. A backup, or a file of a later format, counts too."""
        unused_digests = set(digests)
        for path in self._list_files(self.chats_folder):
            # An editor may have saved the file in UTF-16.
            content = path.read_bytes().replace(b"\0", b"")
            unused_digests -= {digest.decode() for digest in re.findall(rb'"([0-9a-f]{64})"', content)}
        return unused_digests

    def _list_files(self, folder: Path) -> Iterator[Path]:
        """Yield all files below `folder` but the attachments. Raises OSError, also for a link to no file."""
        for path in folder.iterdir():
            if path.is_file():
                yield path
            elif path.is_symlink():  # its disk may not be mounted, or its folder too large to search
                raise FileNotFoundError(path)
            elif path.is_dir() and path != self.folder:
                yield from self._list_files(path)


def _encode(content: str) -> bytes:
    return content.encode(errors="surrogatepass")
