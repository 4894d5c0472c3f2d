"""Reads the API keys that the server accepts. It imports nothing heavy, so that a bad file is refused at once.

A key file has one key on each line, either in the clear or as `sha256:HEX`. People also write labels such as `alice:`
there. A line that looks like a label is refused, since it would otherwise be an easily guessed key.
`access_file` has the rules for a file that changes.
"""

import hashlib
import hmac
import os
import re
import stat
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from dspark import system
from dspark.errors import UserError
from dspark_proto.transports import access_file
from dspark_proto.transports.text_file import SettingsLine

KEY_VARIABLE = "VLLM_API_KEY"
NO_VALID_KEY = "no valid API key; send it as 'Authorization: Bearer <key>' or 'x-api-key: <key>'"
_HASH_PREFIX = "sha256:"
_OPTION = "--api-key-file"
_LABEL = re.compile(r".*\s.*|.*:|\[.*\]|\W+")
"""A line whose form shows that it is a heading, a label or a rule: `API keys`, `alice:`, `[team]` or `-----`."""
_LONG_KEY_CHARACTERS = 20
"""The length from which a line is taken for a random key or a hash, and not for a name."""


class NoKeyError(UserError):
    """The file can be read, and has no key."""


def read_api_keys(path: Path, option: str = _OPTION) -> tuple[str, ...]:
    """Return the keys or hashes in a server's file. A `#` at a line's start or after white space begins a comment.

    Raises UserError for any flaw, also when there is no key: an endpoint that was meant to be guarded must not start
    open.
    """
    return tuple(_read_keys(path, partial(_select_safe_keys, path), option))


def _read_keys[Key](path: Path, select: access_file.KeySelector[Key], option: str = _OPTION) -> list[Key]:
    try:
        return access_file.read_keys(path, select)
    except access_file.NoKeyError as error:
        raise NoKeyError(f"{option} {error}, or leave the option out") from None
    except access_file.AccessFileError as error:
        raise UserError(f"{option} {error}") from None


def _select_keys(lines: list[SettingsLine]) -> tuple[list[str], list[str]]:
    """Return the lines that are keys or hashes, and a message for each other line."""
    has_long_key = any(len(line.text) >= _LONG_KEY_CHARACTERS and not _LABEL.fullmatch(line.text) for line in lines)
    keys = []
    flaws = []
    for line in lines:
        # A short line such as `team-a` could be a key. Among long keys, it is more likely the label of a key.
        is_short_label = len(line.text) < _LONG_KEY_CHARACTERS and (line.text.isalpha() or has_long_key)
        try:
            check_api_key(line.text, line.where)
            if is_short_label or _LABEL.fullmatch(line.text):
                remedy = "put # before it, or if it is a key, store its hash or choose a long random key"
                raise UserError(f"{line.where}: it looks like a label: {remedy}")
            keys.append(line.text)
        except UserError as error:
            flaws.append(str(error))
    return keys, flaws


def _is_world_readable(path: Path) -> bool:
    """Return whether every user of this machine may read a file.

    Kubernetes mounts a Secret with mode 644, but only into the pod, which has no other users.
    """
    is_mounted_secret = "KUBERNETES_SERVICE_HOST" in os.environ or (path.parent / "..data").is_symlink()
    if not system.IS_POSIX or is_mounted_secret:
        return False
    try:
        status = path.stat()
    except OSError:  # this process has inherited only the file's content, and its parent has checked the mode
        return False
    return stat.S_ISREG(status.st_mode) and bool(status.st_mode & stat.S_IROTH)


def _select_safe_keys(path: Path, lines: list[SettingsLine]) -> tuple[list[str], list[str]]:
    """Return the keys of a server's file that are safe to accept, and what is wrong with the others."""
    keys, flaws = _select_keys(lines)
    hashes = [key for key in keys if key.startswith(_HASH_PREFIX)]
    if hashes != keys and _is_world_readable(path):
        remedy = f"run `chmod o-r {path}`, or store only their hashes"
        return hashes, [*flaws, f"{path}: all users can read its keys: {remedy}"]
    return keys, flaws


def key_to_send(path: Path) -> str:
    """Return the first unhashed key of a client's --api-key-file, which may be the server's file. Raises UserError."""
    lines = _read_keys(path, lambda lines: (lines, []))
    keys, _ = _select_keys(lines)
    # Lines that look like labels are tried last. Such a line can still be a key, if the server has its hash.
    for key in [*keys, *(line.text for line in lines)]:
        if not key.startswith(_HASH_PREFIX):
            return key
    raise UserError(f"--api-key-file {path}: it has only hashes, and a client needs the key itself")


def check_api_key(key: str, where: str = "--api-key") -> None:
    """Raise UserError for an empty key or a malformed hash, without quoting it.

    An empty key usually comes from a shell variable that is not set.
    """
    if not key.strip():
        raise UserError(f"{where}: the key is empty: give one, or leave the option out")
    if key.startswith(_HASH_PREFIX) and not re.fullmatch("[0-9a-fA-F]{64}", key.strip().removeprefix(_HASH_PREFIX)):
        raise UserError(f"{where}: write 64 hex digits after {_HASH_PREFIX}, and nothing else")


def read_key_variable() -> str | None:
    """Return the key in vLLM's variable, which guards a server whose options give none. Raises UserError."""
    key = os.environ.get(KEY_VARIABLE, "").strip()
    if key:
        check_api_key(key, KEY_VARIABLE)
    return key or None


def read_key_variable_to_send() -> str | None:
    """Return the key in vLLM's variable for a client, or None if it has none, or only a hash."""
    key = os.environ.get(KEY_VARIABLE, "").strip()
    return key if key and not key.startswith(_HASH_PREFIX) else None


def digest(key: bytes) -> bytes:
    return hashlib.sha256(key).digest()


def key_digests(keys: Iterable[str]) -> tuple[bytes, ...]:
    """Return the SHA-256 digest of each key. The keys must have passed `check_api_key`."""
    return tuple(
        bytes.fromhex(key.removeprefix(_HASH_PREFIX)) if key.startswith(_HASH_PREFIX) else digest(key.strip().encode())
        for key in keys
    )


def follow_key_file(path: Path) -> access_file.AccessFile[bytes]:
    """Return the key digests of a server's file, which may change. `read_api_keys` checks the file at a start."""

    def select_digests(lines: list[SettingsLine]) -> tuple[list[bytes], list[str]]:
        keys, flaws = _select_safe_keys(path, lines)
        return list(key_digests(keys)), flaws

    return access_file.AccessFile(path, select_digests)


class KeyFile:
    """The key digests of a file that may change while the server runs. Raises UserError for a flaw at the start."""

    def __init__(self, path: Path) -> None:
        read_api_keys(path)
        self.digests = follow_key_file(path).current


def find_accepted_digest(get_header: Callable[[str], str | None], accepted_digests: Iterable[bytes]) -> bytes | None:
    """Return the digest of a request's bearer token or `x-api-key`, or None if neither is an accepted key."""
    scheme, _, key = (get_header("authorization") or "").partition(" ")
    bearer = key if scheme.lower() == "bearer" else ""
    keys = filter(None, (bearer.strip(), (get_header("x-api-key") or "").strip()))
    # Headers are decoded as Latin-1. Clients encode a non-ASCII key as Latin-1 or UTF-8, so both are tried.
    sent_digests = [digest(sent_key.encode(coding)) for sent_key in keys for coding in ("utf-8", "latin-1")]
    # Every key is compared, so that the response time does not reveal which one matched.
    matches = [
        key_digest
        for key_digest in accepted_digests
        for sent_digest in sent_digests
        if hmac.compare_digest(sent_digest, key_digest)
    ]
    return matches[0] if matches else None


def follow_keys(key_file: Path | None) -> Callable[[], tuple[bytes, ...]] | None:
    """Return a function that gives the digests of `key_file`, or else of vLLM's variable. Raises UserError.

    The result is None if there is neither.
    """
    if key_file is not None:
        return follow_key_file(key_file).current
    key = read_key_variable()
    return None if key is None else partial(key_digests, [key])
