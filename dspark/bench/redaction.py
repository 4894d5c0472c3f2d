"""Removes what is private from error texts and tracebacks, so that they can be pasted into a public issue.

In doubt it removes too much. A frame of a traceback keeps its module's name if that is dspark's or a library's.
"""

import getpass
import os
import re
import socket
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from dspark.process.output import streams

_SECRET_NAME = "key|token|secret|passw|credential|auth"
_MIN_SECRET_LENGTH = 6
"""Shorter values of such variables are switches, as in TOKENIZERS_PARALLELISM=false."""
_MODULE_FILE = re.compile(
    r'File "[^"\n]*[/\\](?:(?:(?:site|dist)-packages|python3\.\d+|Lib)[/\\]|(?=dspark(?:_[a-z]+)?[/\\]))'
    r'([\w/\\]+)\.py"'
)
_HARMLESS_SLASHES = re.compile(r"(?<![\w/\\.-])(?:I/O|N/A|n/a|\w+/s|\d+/\d+|/v1(?:/chat)?/completions)(?![\w/\\])")
_SLASH_STAND_IN = "\0"
"""Temporarily replaces the slashes of `_HARMLESS_SLASHES`, so that they are not taken for paths."""
_PATTERNS = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"\b[a-zA-Z][\w+]*://[^\s'\"]+", "[address]"),
        (r"(?<!\w)(['\"`])[^'\"`\n]*[/\\][^\n]*?\1(?!\w)", r"\1[path]\1"),  # a quoted path
        # A path may hold spaces, so without quotes it is taken to continue until the next punctuation.
        (r"[^\s'\"`(=]*[/\\](?:[^\n:,;)]|[:,;)](?=[^\s:,;)]))*", "[path]"),
        (r"(?i)[\w.+-]+\.gguf\b", "[model]"),
        (r"[\w.+-]+@[\w.-]+", "[address]"),
        (r"(?i)\b(host(?:name)?=)\S+", r"\1[host]"),
        (r"(?i)(resolve )'[^']+'", r"\1[host]"),
        (r"(?<![\w.])(?:\d{1,3}\.){3}\d{1,3}(?!\.?\d)", "[address]"),  # IPv4, and then IPv6
        (r"(?i)(?<![\w:])(?:[0-9a-f]{1,4}:(?:[0-9a-f]{0,4}:){2,6}|[0-9a-f]{1,4}::)[0-9a-f]{1,4}(?![\w:])", "[address]"),
        (r"(?i)\b(bearer|basic) \S{8,}", r"\1 [key]"),
        (rf"(?i)((?:{_SECRET_NAME})\w*['\"]?(?:=|: )['\"]?|--[\w-]*(?:key|token|secret) )[^\s'\"]{{8,}}", r"\1[key]"),
        (r"\b(?:hf_[A-Za-z0-9]{20,}|sk-[\w-]{8,}|gh[a-z]_\w{20,})", "[key]"),
        (r"(?i)\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b|\b[0-9a-f]{32,}\b", "[id]"),
    )
]


class Redactor:
    """Replaces this user's and this machine's names, and whatever looks like a path, an address or a key.

    `models` are the names or paths of the user's own models, which are removed too.
    """

    def __init__(self, models: Iterable[str] = ()) -> None:
        self._secrets = _longest_first(
            value
            for name, value in os.environ.items()
            if re.search(_SECRET_NAME, name, re.IGNORECASE) and len(value) >= _MIN_SECRET_LENGTH
        )
        models = list(models)
        self._folders = _longest_first(
            path for path in (*_list_folders(), *models) if re.search(r"[/\\].", path) and re.search(r"[\s'(,;]", path)
        )
        self._model_names = _longest_first(name for model in models for name in _list_model_names(model))
        names = {"[host]": _list_host_names(), "[user]": _list_user_names()}
        self._label_by_name = {name: label for label, group in names.items() for name in group}

    def redact(self, text: str) -> str:
        """Return `text` with each private part replaced by a label such as `[path]`."""
        text = "\n".join(map(streams.escape, text.splitlines()))
        for secret in self._secrets:
            text = text.replace(secret, "[key]")
        text = _MODULE_FILE.sub(lambda match: "Module " + re.sub(r"[/\\]", ".", match[1]), text)
        for folder in self._folders:  # their spaces and punctuation would hide where a path begins and ends
            text = text.replace(folder, "/folder")
        text = _HARMLESS_SLASHES.sub(lambda match: match[0].replace("/", _SLASH_STAND_IN), text)
        for pattern, replacement in _PATTERNS:
            text = pattern.sub(replacement, text)
        for name in self._model_names:
            # A GGUF's metadata spells its name in another case, and with spaces.
            spellings = "[-_ ]".join(map(re.escape, re.split("[-_ ]", name)))
            text = re.sub(rf"(?i)(?<![^\W_])(?<!\[){spellings}(?![^\W_])", "[model]", text)
            text = text.replace(f"[{name}]", "[model]")
        for name in _longest_first(self._label_by_name):
            text = re.sub(rf"(?<![^\W_])(?<!\[){re.escape(name)}(?![^\W_])", self._label_by_name[name], text)
            text = text.replace(f"[{name}]", self._label_by_name[name])
        return text.replace(_SLASH_STAND_IN, "/")


def _longest_first(texts: Iterable[str]) -> list[str]:
    """Sort the texts that are not empty so that none is replaced inside a longer one."""
    return sorted(set(filter(None, texts)), key=len, reverse=True)


def _list_model_names(model: str) -> list[str]:
    """Return a model's name with and without its tag and its format."""
    path = Path(model)
    untagged = path.name.partition(":")[0]
    names = [path.name, path.stem, untagged, re.sub(r"(?i)(-\d+-of-\d+)?[-_.]gguf$", "", untagged)]
    return [name for name in names if any(map(str.isalnum, name))]


def _list_folders() -> list[str]:
    folders = [os.path.expanduser("~"), tempfile.gettempdir()]
    with suppress(OSError):  # the working directory has been deleted
        folders.append(os.getcwd())
    return folders


def _list_user_names() -> list[str]:
    names = [os.environ.get(variable, "") for variable in ("USER", "USERNAME", "LOGNAME", "SUDO_USER")]
    with suppress(OSError, KeyError):  # a container's user may have no name
        names.append(getpass.getuser())
    return [*names, Path(os.path.expanduser("~")).name]


def _list_host_names() -> list[str]:
    """Return this machine's name, and the names of the proxies and mirrors that the environment names."""
    name = socket.gethostname()
    names = [name, name.partition(".")[0]]
    for value in os.environ.values():
        with suppress(ValueError):
            names.append(urlsplit(value).hostname or "")
    return [*names, *(name.lower() for name in names)]
