"""Saves, lists and loads the terminal chat's conversations, as one JSON file each in the user's data folder.

A file records only the digests of attached images and text files. `AttachmentStore`, "the store", keeps their content.

Invariants:

- Only its owner can read a file, and a crash never leaves half of one.
- A file is replaced only if it still is as this chat last read or wrote it. So no conversation overwrites another,
  even if two terminals have resumed the same one.
- No two conversations get names that differ only in case or in Unicode normal form.
"""

import hashlib
import os
import re
import time
import unicodedata
from collections.abc import Iterator, Set
from contextlib import contextmanager
from itertools import chain, count
from pathlib import Path

from msgspec import Struct

from dspark import system
from dspark.app.chat import saved_format
from dspark.app.chat.attachment_store import AttachmentStore, write_private
from dspark.app.chat.history import ChatHistory
from dspark.app.chat.saved_format import ChatFileRecord
from dspark.errors import UserError
from dspark.process.files.user_folders import user_folder

_UNUSABLE_NAME = re.compile(r'[<>:"/\\|?*\x00-\x1f]|^[.-]|^$|^(con|prn|aux|nul|com\d|lpt\d)(\.|$)', re.IGNORECASE)
"""Names that one of the operating systems refuses or hides, or that look like an option."""
_MAX_NAME_BYTES = 200
_TITLE_CHARACTERS = 40
_WORDS_IN_NAME = 5
_LOCK_TIMEOUT_S = 10.0
_LOCK_POLL_S = 0.02


class SavedChat(Struct, frozen=True):
    """A conversation's file as this process last read or wrote it.

    `verified_attachments` has the digests of the attachments that were intact in the store at that time.
    """

    path: Path
    record: ChatFileRecord
    file_digest: bytes
    verified_attachments: Set[str]

    @property
    def name(self) -> str:
        return self.path.stem


def folder() -> Path:
    """Return the folder of the saved conversations. Raises UserError."""
    try:
        return user_folder("data", needs_home=True) / "chats"
    except RuntimeError:
        raise UserError("you have no home folder for saved conversations: set XDG_DATA_HOME") from None


def create(record: ChatFileRecord, name: str | None = None) -> SavedChat:
    """Save a conversation in a new file, which by default is named after its first question. Raises UserError."""
    with _lock_folder():
        if name and (similar_paths := _find_similar_names(name)):
            raise UserError(f"another conversation is saved as {similar_paths[0].stem!r}: choose another name")
        path = _path_of(name) if name else _find_free_path(_suggest_name(record.history))
        chat = _write(path, record, verified_attachments=set())
        AttachmentStore(folder()).delete_unused()  # only here, since it reads all conversations, and would slow a turn
        return chat


def update(chat: SavedChat, record: ChatFileRecord) -> SavedChat:
    """Save the next state of `chat`, under a new name if its file has changed meanwhile. Raises UserError."""
    with _lock_folder():
        # The file already has the new content if Ctrl-C has interrupted the end of an earlier call.
        expected_digests = (chat.file_digest, hashlib.sha256(saved_format.encode(record)).digest())
        has_changed = chat.path.exists() and _hash_file(chat.path) not in expected_digests
        return _write(_find_free_path(chat.name) if has_changed else chat.path, record, chat.verified_attachments)


def load(name: str) -> SavedChat:
    """Read the conversation of this name, with its attachments. Raises UserError.

    If no conversation has exactly this name, case and Unicode normal form are ignored.
    """
    similar_paths = _find_similar_names(name)
    paths = [path for path in similar_paths if path.stem == name] or similar_paths
    if not paths:
        raise UserError(f"no conversation is saved as {name!r}: `dspark run --list-chats` and /list show the names")
    if len(paths) > 1:
        names = " or ".join(repr(path.stem) for path in paths)
        raise UserError(f"{name!r} stands for several conversations: give {names}, or rename one in {folder()}")
    record, file_digest = _read(paths[0])
    digests = {attachment.digest for attachment in record.history.list_attachments() if not attachment.content}
    store = AttachmentStore(folder())
    contents = {digest: content for digest in digests if (content := store.read(digest))}
    return SavedChat(paths[0], record.with_contents(contents), file_digest, set(contents))


def is_same_name(first: str, second: str) -> bool:
    """Return whether two names are equal, ignoring case and Unicode normal form."""
    return _fold_case(first) == _fold_case(second)


def describe_lost_attachments(chat: SavedChat) -> list[str]:
    """Return a message for each attachment whose content is not in the store."""
    store_folder = AttachmentStore(folder()).folder
    return [
        f"the model no longer sees {name}, because {store_folder / digest} is missing or damaged. "
        "Restore that file, or attach the original again."
        for name, digest, content in dict.fromkeys(chat.record.history.list_attachments())
        if not content
    ]


def describe_all() -> str:
    """Return a table of the saved conversations, with the latest last. Raises UserError."""
    try:
        paths = sorted(_list_paths(), key=lambda path: path.lstat().st_mtime_ns)
        name_width = max((len(path.stem) for path in paths), default=0)
        rows = [f"{path.stem:{name_width}}  {_describe(path)}" for path in paths]
    except OSError as error:
        raise UserError(f"{folder()} cannot be read: {error.strerror}") from None
    return "\n".join(rows) or "No conversation is saved yet. In a chat, /save saves one."


def _describe(path: Path) -> str:
    try:
        record, _ = _read(path)
    except UserError as error:
        return str(error)
    turns = record.history.turns
    date = time.strftime("%Y-%m-%d %H:%M", time.localtime(path.stat().st_mtime))
    title = " ".join(turns[0].question.text.split())[:_TITLE_CHARACTERS] if turns else ""
    return f"{date}  {len(turns):3} {'turn ' if len(turns) == 1 else 'turns'}  {title}"


def _list_paths() -> list[Path]:
    return sorted(folder().glob("[!.]*.json"))


def _fold_case(name: str) -> str:
    """Return the form in which Unicode compares texts without regard to case."""
    return unicodedata.normalize("NFD", unicodedata.normalize("NFD", name).casefold())


def _find_similar_names(name: str) -> list[Path]:
    """Return the files that are called `name`, ignoring case and normal form. Raises UserError for an unusable name."""
    exact_path = _path_of(name)
    similar_paths = [path for path in _list_paths() if is_same_name(path.stem, name)]
    # The folder may be unlistable, or its file system may equate further names.
    return similar_paths or ([exact_path] if os.path.lexists(exact_path) else [])


def _is_usable_name(name: str) -> bool:
    try:
        return len(os.fsencode(name)) <= _MAX_NAME_BYTES and not _UNUSABLE_NAME.search(name)
    except UnicodeEncodeError:  # the locale lacks one of its characters
        return False


def _path_of(name: str) -> Path:
    if not _is_usable_name(name):
        raise UserError(f"{name!r} cannot name a conversation: give a short, plain name, such as trip-2")
    return folder() / f"{name}.json"


def _suggest_name(history: ChatHistory) -> str:
    words = re.findall(r"\w+", history.turns[0].question.text.lower()) if history.turns else []
    name = "-".join(words[:_WORDS_IN_NAME])[:_TITLE_CHARACTERS]
    return name if _is_usable_name(name) else "chat"


def _find_free_path(name: str) -> Path:
    stem = name if _is_usable_name(f"{name}-9999") else name[:_TITLE_CHARACTERS]
    names = chain([name], (f"{stem}-{number}" for number in count(2)))
    return _path_of(next(candidate for candidate in names if not _find_similar_names(candidate)))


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


def _hash_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _write(path: Path, record: ChatFileRecord, verified_attachments: Set[str]) -> SavedChat:
    """Store the attachments before replacing the file, because a file of format 1 holds their only copy."""
    store = AttachmentStore(folder())
    contents = {digest: content for _, digest, content in record.history.list_attachments() if content}
    for digest, content in contents.items():
        store.keep(digest, content, is_verified=digest in verified_attachments)
    encoded = saved_format.encode(record)
    write_private(Path(os.path.realpath(path)), encoded)  # write through a symlink instead of replacing it
    return SavedChat(path, record, hashlib.sha256(encoded).digest(), set(contents))


def _read(path: Path) -> tuple[ChatFileRecord, bytes]:
    """Return a file's record and its digest. Attachments have only the contents that are in the file itself."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise UserError(f"{path} cannot be read: {error.strerror}") from None
    return saved_format.decode(content, path), hashlib.sha256(content).digest()
