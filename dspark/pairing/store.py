"""This machine's CURVE key and its pairings, in a folder that only its user can change.

A pairing is one small file, so processes need no lock: to revoke is to delete, and a running one sees that. What
changes later lies in a note beside it, since to write the pairing again could undo a revoking.
"""

from __future__ import annotations

import fnmatch
import hashlib
import itertools
import logging
import os
import re
import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import date
from functools import cached_property
from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from dspark import system
from dspark.errors import UserError
from dspark_proto.join.fields import Name

logger = logging.getLogger(__name__)

FOLDER = "DSPARK_PAIRINGS"
_NOTE = ".note"
_NOTED = {"typed", "reached", "offers"}
Role = Literal["host", "guest"]


class Pairing(BaseModel):
    """role: the other machine's. typed, reached: a host's address as the user gave it, and where it answered last."""

    model_config = ConfigDict(frozen=True)

    role: Role
    name: Name
    key: Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
    since: date
    typed: str | None = None
    reached: str | None = None
    offers: tuple[Name, ...] = ()
    """A guest's services when it was last here."""

    @property
    def public_key(self) -> bytes:
        return bytes.fromhex(self.key)


def fingerprint(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()[:16]


def own_name() -> str:
    return re.sub("[^A-Za-z0-9_-]+", "-", socket.gethostname().partition(".")[0]).strip("_-")[:40] or "machine"


def usual_folder() -> Path:
    settings = Path(os.environ.get("XDG_CONFIG_HOME") or "~/.config", "dspark", "pairings")
    return Path(os.path.expanduser(os.environ.get(FOLDER) or settings))


def _is_gone(path: Path) -> bool:
    """Only if the system says so. Another error may pass, and a guest that is told of a revoking forgets its host."""
    try:
        os.stat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def _with_note(pairing: Pairing, file: Path) -> Pairing:
    with suppress(OSError, ValidationError):
        return pairing.model_copy(update=Pairing.model_validate_json(file.read_bytes()).model_dump(include=_NOTED))
    return pairing


class Store:
    """Reading makes nothing on the disk. Every method raises UserError for a folder that cannot be used."""

    def __init__(self, folder: Path | None = None) -> None:
        self.folder = folder or usual_folder()
        self._damaged: set[Path] = set()

    @cached_property
    def keys(self) -> tuple[bytes, bytes]:
        """This machine's public and secret key, made at their first use."""
        import zmq
        from zmq.utils import z85

        from dspark_proto.transports import TransportError
        from dspark_proto.transports.curve import read_secret_key

        file = self.folder / "key"
        with self._private():
            if not file.exists():
                self._write(file, zmq.curve_keypair()[1] + b"\n", replaces=False)
        try:
            secret = read_secret_key(file)
        except TransportError as error:
            raise UserError(str(error)) from None
        return z85.decode(zmq.curve_public(secret)), z85.decode(secret)

    def pairings(self, role: Role | None = None) -> list[Pairing]:
        """The oldest first. A damaged file costs its own pairing alone."""
        if _is_gone(self.folder):
            return []
        with self._private():
            names = fnmatch.filter(os.listdir(self.folder), f"{role or '*'}-*.json")  # `glob` hides errors
            found = [self._read(self.folder / name) for name in names]
        return sorted(filter(None, found), key=lambda pairing: (pairing.since, pairing.name))

    def add(self, role: Role, key: bytes, name: str) -> Pairing:
        """It replaces one of the same key. Another machine of the same name keeps that, and this one gets a number."""
        taken = {one.name for one in self.pairings() if one.public_key != key}
        names = itertools.chain([name], (f"{name[:56]}-{number}" for number in itertools.count(2)))
        pairing = Pairing(role=role, name=next(n for n in names if n not in taken), key=key.hex(), since=date.today())
        with self._private():
            self._file(pairing).with_suffix(_NOTE).unlink(missing_ok=True)
            self._write(self._file(pairing), pairing.model_dump_json(indent=2, exclude=_NOTED).encode())
        return pairing

    def update(self, pairing: Pairing) -> None:
        """Unless it is revoked."""
        with self._private():
            if self.has(pairing):
                self._write(self._file(pairing).with_suffix(_NOTE), pairing.model_dump_json(indent=2).encode())

    def has(self, pairing: Pairing) -> bool:
        return not _is_gone(self._file(pairing))

    def revoke(self, pairing: Pairing) -> None:
        with self._private():
            self._file(pairing).unlink(missing_ok=True)
            self._file(pairing).with_suffix(_NOTE).unlink(missing_ok=True)

    def _file(self, pairing: Pairing) -> Path:
        return self.folder / f"{pairing.role}-{fingerprint(pairing.public_key)}.json"

    def _read(self, file: Path) -> Pairing | None:
        with suppress(FileNotFoundError):
            with suppress(ValidationError):
                # A copy under another name would outlive its revoking.
                if self._file(pairing := Pairing.model_validate_json(file.read_bytes())) == file:
                    return _with_note(pairing, file.with_suffix(_NOTE))
            if file not in self._damaged:
                self._damaged.add(file)
                logger.warning("%s is no pairing: delete it, and pair that machine again", file)
        return None

    def _write(self, file: Path, content: bytes, *, replaces: bool = True) -> None:
        new = self.folder / f"new.{secrets.token_hex(4)}"
        with open(new, "xb", opener=system.open_private) as opened:
            opened.write(content)
            if file.suffix != _NOTE:  # a note may be lost, and is written in the thread that carries rounds
                opened.flush()
                os.fsync(opened.fileno())
        if not replaces:  # another process may have been quicker, and use what it wrote
            with suppress(OSError):
                os.link(new, file)
        if replaces or not file.exists():  # not every disk has hard links
            new.replace(file)
        new.unlink(missing_ok=True)

    @contextmanager
    def _private(self) -> Iterator[None]:
        """Who could write there could pair any machine."""
        try:
            system.PrivateFolder(self.folder).close()
            yield
        except OSError as error:
            remedy = f"make it yours alone, or name another folder in {FOLDER}"
            raise UserError(f"{self.folder}: {error.strerror}: {remedy}") from None
