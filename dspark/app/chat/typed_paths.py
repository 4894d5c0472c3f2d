"""Finds file paths in what the user types into the chat, for `/file`, `/image` and the warning of an unsent image.

A terminal quotes or escapes the path of a file that is dragged into it, so several interpretations are tried.
Network paths are never looked up unasked, because Windows would log in to their host.
"""

import glob
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from dspark.errors import UserError

# Chinese and Japanese put no spaces around a path, so any character outside ASCII may border on one.
_IMAGE_SUFFIX = re.compile(r"\.(png|jpe?g|gif|webp|avif|bmp|hei[cf]|tiff?)\b", re.IGNORECASE | re.ASCII)
_PATH_START = re.compile(r"""^|(?<=[\s"'`(?:,\x80-\U0010ffff])""")
_NETWORK_PATH = re.compile(r"[/\\]{2}|[/\\]\?")
_FILE_URL = re.compile(r"file://(?:localhost)?(/.*)")
_MAX_PATH_CHARACTERS = 260
_MAX_IMAGES = 10
_SEPARATORS = re.escape(os.sep + (os.altsep or ""))
_ANY_DEPTH = re.compile(rf"(?<![^{_SEPARATORS}])\*\*(?:[{_SEPARATORS}]+|$)")
"""A `**` that is a whole part of a path."""
_MAX_MATCHES = 1000
_SEARCH_TIMEOUT_S = 5.0


def parse(typed: str) -> list[Path]:
    """Return the paths that `typed` consists of, with wildcards expanded.

    If they do not all exist, return one path to name in an error. Raises UserError if a pattern is too wide.
    """
    interpretations = [[_from_url(name) for name in names] for names in _list_interpretations(typed)]
    # A file's own name may look like a pattern, so patterns come last.
    for expand in (_find_literally, _expand_wildcards):
        for names in interpretations:
            matches = [expand(name) for name in names]
            if matches and all(matches):
                return [Path(path) for paths in matches for path in paths]
    return [Path(typed.strip("'\""))]


def is_network_path(word: str) -> bool:
    return bool(_NETWORK_PATH.match(word))


def exists_locally(word: str) -> bool:
    """Return whether a word is the path of anything, be it a folder, a pipe or a broken link."""
    return not is_network_path(word) and _test_path(os.path.lexists, word)


def is_folder(path: str) -> bool:
    return _test_path(os.path.isdir, path)


def find_images(text: str) -> list[Path]:
    """Return the existing image files that a question names, up to `_MAX_IMAGES` from its end."""
    image_paths = []
    for suffix in list(_IMAGE_SUFFIX.finditer(text))[-_MAX_IMAGES:]:
        # The path ends at the suffix. Try each possible start, the earliest first.
        tail = text[max(0, suffix.end() - _MAX_PATH_CHARACTERS) : suffix.end()]
        endings = (tail[start.start() :] for start in _PATH_START.finditer(tail))
        candidates = (path for ending in endings for path in (_from_url(ending), _unescape(ending)))
        if longest_path := next(filter(_is_local_file, candidates), None):
            image_paths.append(Path(longest_path))
    return list(dict.fromkeys(image_paths))


def _list_interpretations(typed: str) -> Iterator[list[str]]:
    """Yield the lists of paths that `typed` may mean. The literal text is first, as names may have any character."""
    yield [typed]
    unquoted = typed.strip("'\"")
    yield [unquoted]
    yield [_unescape(unquoted)]
    with suppress(ValueError):  # a quote is not closed
        yield shlex.split(typed)
    # On Windows, a backslash separates folders, and PowerShell's form is `& 'it''s.png'`.
    yield [word.strip('"') for word in re.findall(r'"[^"]*"|\S+', typed)]
    yield [typed.removeprefix("& ").strip("'").replace("''", "'")]


def _unescape(path: str) -> str:
    """Undo a shell's backslashes, and its way of writing an apostrophe between single quotes."""
    return re.sub(r"\\(.)", r"\1", path.replace(r"'\''", "'"))


def _from_url(name: str) -> str:
    """Return the path of a `file://` URL, which some file managers paste, and any other name unchanged."""
    if url := _FILE_URL.fullmatch(name):
        from urllib.request import url2pathname

        with suppress(OSError, ValueError):
            return url2pathname(url[1])
    return name


def _is_local_file(path: str) -> bool:
    return not is_network_path(path) and _test_path(os.path.isfile, path)


def _find_literally(name: str) -> list[str]:
    return [name] if _test_path(os.path.lexists, name) else []


def _expand_wildcards(pattern: str) -> list[str]:
    """Return all paths that match a pattern. Raises UserError rather than return a part of them."""
    if literal := _find_literally(pattern):
        return literal
    if "\0" in pattern:
        return []
    deadline_s = time.monotonic() + _SEARCH_TIMEOUT_S
    matches: dict[str, str] = {}  # keyed by real folder and name, since links may lead to a folder in several ways
    for path in _find_matches(os.path.expanduser(pattern), deadline_s):
        folder, name = os.path.split(path)
        matches.setdefault(os.path.join(os.path.realpath(folder), name), path)
        if len(matches) > _MAX_MATCHES:
            raise UserError(f"{pattern} matches more than {_MAX_MATCHES} files: give a narrower pattern")
    return sorted(matches.values())


def _find_matches(pattern: str, deadline_s: float) -> Iterator[str]:
    """Yield the matches of a pattern in which `**` stands for any depth of folders. Raises UserError.

    `glob` knows `**` too, but its search has no deadline, and loops on cyclic symlinks.
    """
    any_depth = _ANY_DEPTH.search(pattern)
    if not any_depth:
        yield from glob.iglob(pattern)
        return
    head = pattern[: any_depth.start()]
    tail = pattern[any_depth.end() :]
    for root in glob.iglob(head or os.curdir):
        for folder in _walk_folders(root, deadline_s):
            matches = _find_matches(os.path.join(glob.escape(folder), tail or "*"), deadline_s)
            yield from (path for path in matches if tail or not os.path.isdir(path))


def _walk_folders(root: str, deadline_s: float) -> Iterator[str]:
    """Yield `root` and each folder below it once, without the hidden ones. Raises UserError."""

    def refuse(error: OSError) -> None:
        raise UserError(f"the folder {error.filename} cannot be searched: {error.strerror}")

    visited: set[str] = set()
    for folder, subfolders, _ in os.walk(root, onerror=refuse, followlinks=True):
        if time.monotonic() > deadline_s:
            raise UserError(f"searching {root} takes more than {_SEARCH_TIMEOUT_S:g} seconds: name a smaller folder")
        real_folder = os.path.realpath(folder)
        if real_folder in visited:
            subfolders.clear()
            continue
        visited.add(real_folder)
        subfolders[:] = sorted(name for name in subfolders if not name.startswith("."))
        yield folder


def _test_path(test: Callable[[str], bool], path: str) -> bool:
    """Apply a test such as `os.path.isdir` to a path with `~` expanded. An invalid path fails the test."""
    try:
        return test(os.path.expanduser(path))
    except ValueError:  # a null character after `~`
        return False
