"""Stores this machine's CURVE key and its pairings, in a folder that only its user can change.

A *pairing* is the record of a trusted machine: a server that this machine joins (a *host*), or a machine that joins
this server (a *guest*). CURVE is the ZeroMQ encryption of their connection.

The folder holds:

- `key`, the secret key;
- `ROLE-FINGERPRINT.json` for each pairing, which is written once;
- `ROLE-FINGERPRINT.note` (the *note*) for the fields of a pairing that a running process changes;
- `guest-FINGERPRINT.permissions` for what the user allows a guest;
- briefly, the request and answer files of `invitation_requests`.

Processes need no lock. To revoke a pairing is to delete its file, which a running process notices by polling. Updates
go to the note, because rewriting the pairing's own file could undo a concurrent revocation. For the same
reason the permissions are not in the note.
"""

import fnmatch
import hashlib
import itertools
import logging
import os
import re
import secrets
import socket
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, timedelta
from functools import cached_property
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AwareDatetime, BaseModel, ConfigDict, Field, TypeAdapter, ValidationError

from dspark import system
from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE, default_folder, is_missing
from dspark.errors import UserError
from dspark_proto.join.fields import Name, Text
from dspark_proto.join.messages import MEMORY

logger = logging.getLogger(__name__)

_NOTE_SUFFIX = ".note"
_NOTE_FIELDS = {"typed", "reached", "offers", "release", "seen"}
_SEEN_INTERVAL = timedelta(minutes=10)
"""How often a lasting link updates `Pairing.seen`."""
_PERMISSIONS_ADAPTER = TypeAdapter(tuple[Name, ...])
Role = Literal["host", "guest"]


class Pairing(BaseModel):
    """The record of a paired machine. The names of its fields are part of the stored format."""

    model_config = ConfigDict(frozen=True)

    role: Role
    """The role of the other machine."""
    name: Name
    key: Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
    since: date
    typed: str | None = None
    """A host's address as the user gave it."""
    reached: str | None = None
    """The address at which a host answered last."""
    offers: tuple[Name, ...] = ()
    """The permitted services that a guest offered on its latest connection."""
    release: Text | None = None
    """The version of dspark on its latest link. It is None for a release that does not say."""
    seen: AwareDatetime | None = None
    """When it was last connected, to within ten minutes."""
    allowed: Annotated[tuple[Name, ...], Field(exclude=True)] = ()
    """The services of a guest that the user has permitted (see `permissions`)."""

    @property
    def public_key(self) -> bytes:
        return bytes.fromhex(self.key)

    def seen_now(self, **changes: object) -> Pairing:
        """Return a copy with these `changes`, and with `seen` updated for a machine that is connected now.

        `seen` changes only every ten minutes, so a copy that differs is worth saving.
        """
        now = datetime.now(UTC).replace(microsecond=0)
        is_recent = self.seen is not None and abs(now - self.seen) < _SEEN_INTERVAL
        return self.model_copy(update={**changes, "seen": self.seen if is_recent else now})

    def describe_last_seen(self) -> str:
        return f"last seen {self.seen.astimezone():%Y-%m-%d %H:%M}" if self.seen else "not seen by this version"

    def may_be_same_machine(self, other: Pairing) -> bool:
        """Return whether `other` may be the same machine with a new key, as `laptop-2` may be for `laptop`."""
        possible_names = [
            {pairing.name, re.sub(r"-([2-9]|[1-9][0-9]+)$", "", pairing.name)} for pairing in (self, other)
        ]
        return self.role == other.role and self.key != other.key and bool(possible_names[0] & possible_names[1])


def fingerprint(key: bytes) -> str:
    """Return the short hash of a public key that stands for it in file names and listings."""
    return hashlib.sha256(key).hexdigest()[:16]


def machine_name() -> str:
    """Return this machine's short host name, reduced to what the join protocol allows."""
    short_name = socket.gethostname().partition(".")[0]
    sanitized = re.sub("[^A-Za-z0-9_-]+", "-", short_name).strip("_-")
    return sanitized[:40] or "machine"


def _apply_note(pairing: Pairing, file: Path) -> Pairing:
    """Return `pairing` updated from the note in `file`, or unchanged if the note is missing or damaged."""
    with suppress(OSError, ValidationError):
        note = Pairing.model_validate_json(file.read_bytes())
        return pairing.model_copy(update=note.model_dump(include=_NOTE_FIELDS))
    return pairing


def _read_permissions(pairing: Pairing, file: Path) -> tuple[str, ...]:
    """Return the services that `file` allows. A damaged file allows none.

    A pairing from a release without permissions has no such file. If its guest was lending, it may continue to.
    """
    try:
        return _PERMISSIONS_ADAPTER.validate_json(file.read_bytes())
    except FileNotFoundError:
        return (MEMORY,) if MEMORY in pairing.offers else ()
    except ValidationError:
        return ()


class PairingStore:
    """The key and the pairings in one folder.

    Listing the pairings does not create the folder. The methods raise UserError if the folder cannot be used.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self.folder = folder or default_folder()
        self._damaged_files: set[Path] = set()

    @cached_property
    def keys(self) -> tuple[bytes, bytes]:
        """This machine's public and secret key, which are generated on first use."""
        import zmq
        from zmq.utils import z85

        from dspark_proto.transports import TransportError
        from dspark_proto.transports.curve import read_secret_key

        file = self.folder / "key"
        with self._access_folder():
            if not file.exists():
                _, new_secret = zmq.curve_keypair()
                self._write(file, new_secret + b"\n", overwrite=False)
        try:
            secret = read_secret_key(file)
        except TransportError as error:
            raise UserError(str(error)) from None
        return z85.decode(zmq.curve_public(secret)), z85.decode(secret)

    @property
    def public_key(self) -> bytes:
        return self.keys[0]

    def pairings(self, role: Role | None = None) -> list[Pairing]:
        """Return the pairings whose other machine has `role`, or all, the oldest first. Damaged files are skipped."""
        if is_missing(self.folder):
            return []
        with self._access_folder():
            names = fnmatch.filter(os.listdir(self.folder), f"{role or '*'}-*.json")  # `glob` hides errors
            stored_pairings = [self._read(self.folder / name) for name in names]
        return sorted(filter(None, stored_pairings), key=lambda pairing: (pairing.since, pairing.name))

    def add(self, role: Role, key: bytes, name: str) -> Pairing:
        """Store a pairing, in place of any with the same role and key. A name that is taken gets a number appended."""
        taken_names = {pairing.name for pairing in self.pairings() if pairing.public_key != key}
        candidates = itertools.chain([name], (f"{name[:56]}-{number}" for number in itertools.count(2)))
        unique_name = next(candidate for candidate in candidates if candidate not in taken_names)
        pairing = Pairing(role=role, name=unique_name, key=key.hex(), since=date.today())
        with self._access_folder():
            self._note_file(pairing).unlink(missing_ok=True)
            self._permissions_file(pairing).unlink(missing_ok=True)
            self._write(self._pairing_file(pairing), pairing.model_dump_json(indent=2, exclude=_NOTE_FIELDS).encode())
        return pairing

    def update(self, pairing: Pairing) -> None:
        """Save the fields of `pairing` that can change, unless it has been revoked."""
        if not self.has(pairing):
            return
        with self._access_folder():
            permissions_file = self._permissions_file(pairing)
            if pairing.role == "guest" and not permissions_file.exists():  # an older release's pairing
                self._write(permissions_file, _PERMISSIONS_ADAPTER.dump_json(pairing.allowed), overwrite=False)
            self._write(self._note_file(pairing), pairing.model_dump_json(indent=2).encode())

    def set_allowed(self, pairing: Pairing, services: Iterable[str]) -> None:
        """Replace the permissions of a guest."""
        with self._access_folder():
            self._write(self._permissions_file(pairing), _PERMISSIONS_ADAPTER.dump_json(tuple(sorted(services))))

    def has(self, pairing: Pairing) -> bool:
        """Return whether the pairing's file exists. An error other than its absence counts as existing."""
        return not is_missing(self._pairing_file(pairing))

    def is_revoked(self, pairing: Pairing) -> bool:
        """Return whether the pairing has been deleted from a folder that is still this machine's.

        A folder that is missing, empty or replaced, as while it is unmounted or restored, revokes nothing. It is
        checked before and after the pairing's file, because it may go or come back between any two calls.
        """
        if self.has(pairing):
            return False
        return self._has_own_key() and not self.has(pairing) and self._has_own_key()

    def _has_own_key(self) -> bool:
        from zmq.utils import z85

        with suppress(OSError):
            return (self.folder / "key").read_bytes().strip() == z85.encode(self.keys[1])
        return False

    def leave_message(self, name: str, content: bytes) -> None:
        """Write a private file for another process of this user."""
        with self._access_folder():
            self._write(self.folder / name, content)

    def take_message(self, name: str, max_age_s: float) -> bytes | None:
        """Delete a file of `leave_message` and return its content, or None if it is missing or too old.

        Only one process gets the content.
        """
        file = self.folder / name
        with suppress(OSError, UserError):
            age_s = time.time() - file.stat().st_mtime
            with self._access_folder():
                content = file.read_bytes()
                file.unlink()
            return content if age_s <= max_age_s else None
        return None

    def revoke(self, pairing: Pairing) -> None:
        with self._access_folder():
            self._pairing_file(pairing).unlink(missing_ok=True)
            self._note_file(pairing).unlink(missing_ok=True)
            self._permissions_file(pairing).unlink(missing_ok=True)

    def _pairing_file(self, pairing: Pairing) -> Path:
        return self.folder / f"{pairing.role}-{fingerprint(pairing.public_key)}.json"

    def _note_file(self, pairing: Pairing) -> Path:
        return self._pairing_file(pairing).with_suffix(_NOTE_SUFFIX)

    def _permissions_file(self, pairing: Pairing) -> Path:
        return self._pairing_file(pairing).with_suffix(".permissions")

    def _read(self, file: Path) -> Pairing | None:
        """Return the pairing in `file`, or None if the file is gone or damaged. Damage is logged once."""
        try:
            content = file.read_bytes()
        except FileNotFoundError:
            return None
        with suppress(ValidationError):
            pairing = Pairing.model_validate_json(content)
            # A copy under another file name is invalid, because it would survive the revocation.
            if self._pairing_file(pairing) == file:
                pairing = _apply_note(pairing, self._note_file(pairing))
                allowed = _read_permissions(pairing, self._permissions_file(pairing))
                return pairing.model_copy(update={"allowed": allowed})
        if file not in self._damaged_files:
            self._damaged_files.add(file)
            logger.warning("%s is not a valid pairing: delete it, and pair that machine again", file)
        return None

    def _write(self, file: Path, content: bytes, *, overwrite: bool = True) -> None:
        """Write `file` atomically, and make it readable only by this user."""
        temporary_path = self.folder / f"new.{secrets.token_hex(4)}"
        with open(temporary_path, "xb", opener=system.open_private) as temporary_file:
            temporary_file.write(content)
            # Losing a note is harmless. It is written in the link's thread, where an fsync would delay drafts.
            if file.suffix != _NOTE_SUFFIX:
                temporary_file.flush()
                os.fsync(temporary_file.fileno())
        if overwrite:
            temporary_path.replace(file)
            return
        # A hard link fails if the file exists. Another process may have been faster, and already use what it wrote.
        with suppress(OSError):
            os.link(temporary_path, file)
        if not file.exists():  # not every file system has hard links
            temporary_path.replace(file)
        temporary_path.unlink(missing_ok=True)

    @contextmanager
    def _access_folder(self) -> Iterator[None]:
        """Create the folder or check its permissions, and turn an OSError in the block into a UserError.

        Anyone who could write to the folder could pair any machine.
        """
        try:
            system.PrivateFolder(self.folder).close()
            yield
        except OSError as error:
            remedy = f"make it yours alone, or name another folder in {FOLDER_VARIABLE}"
            raise UserError(f"{self.folder}: {error.strerror}: {remedy}") from None
