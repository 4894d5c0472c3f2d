"""Saves, lists and loads conversations, as one JSON file each on the user's machine.

Invariants:

- Only its owner can read a file, and a crash never leaves half of one.
- A file is replaced only if it still is as this chat last read or wrote it. So no conversation overwrites another,
  even if two terminals have resumed the same one.
- A file of a later format is refused, and so is never rewritten.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from itertools import chain, count
from pathlib import Path

from dspark import system
from dspark.app.chat.history import History
from dspark.errors import UserError
from dspark.process import shared_files

FORMAT_VERSION = 1
"""Raise this with any change to the fields of `Record`, or of the classes in it, and keep reading the earlier ones."""

_UNUSABLE_NAME = re.compile(r'[<>:"/\\|?*\x00-\x1f]|^[.-]|^$|^(con|prn|aux|nul|com\d|lpt\d)(\.|$)', re.IGNORECASE)
"""Names that one of the operating systems refuses or hides, or that look like an option."""
_MAX_NAME_BYTES = 200
_TITLE_CHARACTERS = 40
_WORDS_IN_NAME = 5
_LOCK_TIMEOUT_S = 10.0
_LOCK_POLL_S = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """The content of a file. `model` is the server's name of the model, and `target` the one that `run` takes."""

    model: str
    target: str | None = None
    think: bool | None = None
    history: History


@dataclass(frozen=True, slots=True)
class SavedChat:
    """A file as this process last read or wrote it."""

    path: Path
    record: Record
    content: bytes = field(repr=False)

    @property
    def name(self) -> str:
        return self.path.stem


def folder() -> Path:
    """Return the folder of the saved conversations. Raises UserError."""
    try:
        return Path(os.environ.get("XDG_DATA_HOME") or "~/.local/share", "dspark", "chats").expanduser()
    except RuntimeError:
        raise UserError("you have no home folder for saved conversations: set XDG_DATA_HOME") from None


def create(record: Record, name: str | None = None) -> SavedChat:
    """Save a conversation in a new file, which by default is named after its first question. Raises UserError."""
    with _lock_folder():
        path = _path_of(name) if name else _find_free_path(_suggest_name(record.history))
        if os.path.lexists(path):
            raise UserError(f"another conversation is saved as {name!r}: choose another name")
        return _write(path, record)


def update(chat: SavedChat, record: Record) -> SavedChat:
    """Save the next state of `chat`, under a new name if its file has changed meanwhile. Raises UserError."""
    with _lock_folder():
        # The file already has the new content if Ctrl-C has interrupted the end of an earlier call.
        has_changed = chat.path.exists() and chat.path.read_bytes() not in (chat.content, _encode(record))
        return _write(_find_free_path(chat.name) if has_changed else chat.path, record)


def load(name: str) -> SavedChat:
    """Read the conversation of this name. Raises UserError."""
    path = _path_of(name)
    if not os.path.lexists(path):
        raise UserError(f"no conversation is saved as {name!r}: `dspark run --list-chats` and /list show the names")
    return _read(path)


def describe_all() -> str:
    """Return a table of the saved conversations, with the latest last. Raises UserError."""
    try:
        paths = sorted(folder().glob("[!.]*.json"), key=lambda path: path.lstat().st_mtime_ns)
        name_width = max((len(path.stem) for path in paths), default=0)
        rows = [f"{path.stem:{name_width}}  {_describe(path)}" for path in paths]
    except OSError as error:
        raise UserError(f"{folder()} cannot be read: {error.strerror}") from None
    return "\n".join(rows) or "No conversation is saved yet. In a chat, /save saves one."


def _describe(path: Path) -> str:
    try:
        turns = _read(path).record.history.turns
    except UserError as error:
        return str(error)
    date = time.strftime("%Y-%m-%d %H:%M", time.localtime(path.stat().st_mtime))
    title = " ".join(turns[0].question.text.split())[:_TITLE_CHARACTERS] if turns else ""
    return f"{date}  {len(turns):3} {'turn ' if len(turns) == 1 else 'turns'}  {title}"


def _is_usable(name: str) -> bool:
    try:
        return len(os.fsencode(name)) <= _MAX_NAME_BYTES and not _UNUSABLE_NAME.search(name)
    except UnicodeEncodeError:  # the locale lacks one of its characters
        return False


def _path_of(name: str) -> Path:
    if not _is_usable(name):
        raise UserError(f"{name!r} cannot name a conversation: give a short, plain name, such as trip-2")
    return folder() / f"{name}.json"


def _suggest_name(history: History) -> str:
    words = re.findall(r"\w+", history.turns[0].question.text.lower()) if history.turns else []
    name = "-".join(words[:_WORDS_IN_NAME])[:_TITLE_CHARACTERS]
    return name if _is_usable(name) else "chat"


def _find_free_path(name: str) -> Path:
    names = chain([name], (f"{name}-{number}" for number in count(2)))
    return next(path for path in map(_path_of, names) if not os.path.lexists(path))


@contextmanager
def _lock_folder() -> Iterator[None]:
    """Keep other chats from writing between the block's check and its write. An OSError becomes a UserError."""
    try:
        folder().mkdir(0o700, parents=True, exist_ok=True)
        with open(folder() / ".lock", "ab", opener=system.open_private) as lock:
            deadline_s = time.monotonic() + _LOCK_TIMEOUT_S
            while not system.try_lock(lock.fileno()):
                if time.monotonic() > deadline_s:
                    raise UserError(f"the conversation is not saved: another chat keeps {folder()} locked")
                time.sleep(_LOCK_POLL_S)
            yield
    except OSError as error:
        raise UserError(f"the conversation is not saved: {folder()}: {error.strerror}. Fix that, then /save") from None


def _encode(record: Record) -> bytes:
    text = json.dumps({"version": FORMAT_VERSION, **asdict(record)}, ensure_ascii=False, indent=2)
    return f"{text}\n".encode(errors="backslashreplace")  # a lone surrogate, as in a file's name, becomes JSON's escape


def _write(path: Path, record: Record) -> SavedChat:
    content = _encode(record)
    with (
        shared_files.replacing(path, path.with_name(".new"), fsync=True) as temporary,
        open(temporary, "wb", opener=system.open_private) as file,
    ):
        file.write(content)
    return SavedChat(path, record, content)


def _read(path: Path) -> SavedChat:
    import msgspec  # a chat that resumes nothing need not wait for it

    try:
        content = path.read_bytes()
        fields = msgspec.convert(json.loads(content), dict)
        version = msgspec.convert(fields["version"], int)
        record = msgspec.convert(fields, Record) if version <= FORMAT_VERSION else None
    except OSError as error:
        raise UserError(f"{path} cannot be read: {error.strerror}") from None
    except KeyError:
        raise UserError(f"{path} is not a saved conversation: it has no version") from None
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise UserError(f"{path} is damaged: {error}") from None
    if record is None:
        raise UserError(f"{path} was saved by a later release, in format {version}: upgrade dspark to read it")
    if not 0 <= record.history.dropped_turns <= len(record.history.turns):
        raise UserError(f"{path} is damaged: dropped_turns must lie between 0 and the number of turns")
    return SavedChat(path, record, content)
