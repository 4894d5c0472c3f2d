"""The folders in which dspark keeps a user's files, after the XDG Base Directory Specification.

They are the same on every system. platformdirs would choose others on macOS and Windows, where users have files here.
"""

import os
from pathlib import Path
from typing import Literal

FolderKind = Literal["cache", "config", "data", "state"]

_VARIABLES_AND_DEFAULTS: dict[FolderKind, tuple[str, str]] = {
    "cache": ("XDG_CACHE_HOME", "~/.cache"),
    "config": ("XDG_CONFIG_HOME", "~/.config"),
    "data": ("XDG_DATA_HOME", "~/.local/share"),
    "state": ("XDG_STATE_HOME", "~/.local/state"),
}


def user_folder(kind: FolderKind, *, needs_home: bool = False) -> Path:
    """Return dspark's folder for this kind of files, without creating it.

    If the path begins with a home folder that does not exist, its `~` stays as it is. With `needs_home`, that raises
    RuntimeError instead.
    """
    variable, default = _VARIABLES_AND_DEFAULTS[kind]
    base = os.environ.get(variable) or default
    expanded = Path(base).expanduser() if needs_home else Path(os.path.expanduser(base))
    return expanded / "dspark"


def expand_home(path: str | Path) -> Path:
    """Replace a leading `~` or `~user`. An unknown user stays in the path, where `Path.expanduser` would raise."""
    return Path(os.path.expanduser(path))
