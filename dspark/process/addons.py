"""Finds the add-ons, which are the optional packages that `dspark install` has stored, and makes them importable.

`uv tool upgrade` and `pipx reinstall` remove every package that they did not install themselves. So an add-on is never
put into `site-packages`. Each has a folder of its own, which `import dspark` adds to `sys.path`.

Every process runs this module first, so it imports nothing slow.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

ROOT_VARIABLE = "DSPARK_ADDONS"
_FOLDER_NAMES = {
    "llama": "llama",
    "embedded": "embedded",
    # These have extension modules, which work with only one series of Python.
    "torch": f"torch-{sys.implementation.cache_tag}",
    "plots": f"plots-{sys.implementation.cache_tag}",
}


def is_tool_installation() -> bool:
    """Return whether `uv tool` or pipx manages this environment."""
    return any(Path(sys.prefix, name).exists() for name in ("uv-receipt.toml", "pipx_metadata.json"))


def root() -> Path:
    """Return the folder that holds this installation's add-ons.

    A virtual environment that the user manages keeps them inside, so that they affect no other environment, and are
    copied and deleted with it. All other installations use the user's data folder.
    """
    if named := os.environ.get(ROOT_VARIABLE):
        return Path(os.path.expanduser(named)).absolute()
    inside = Path(sys.prefix, "dspark-addons")
    is_managed_by_user = sys.prefix != sys.base_prefix and not is_tool_installation()
    if is_managed_by_user and (inside.is_dir() or os.access(sys.prefix, os.W_OK)):
        return inside
    return Path(os.path.expanduser(os.environ.get("XDG_DATA_HOME") or "~/.local/share"), "dspark", "addons")


def folder(name: str) -> Path:
    """Return the folder of an add-on, which exists only if that is installed."""
    return root() / _FOLDER_NAMES[name]


def installed() -> dict[str, Path]:
    """Return the stored add-ons by their folders' names, including those for other series of Python."""
    return {path.name: path for path in sorted(root().glob("*")) if path.name.partition("-")[0] in _FOLDER_NAMES}


def activate() -> None:
    """Put the installed add-ons on `sys.path`.

    They come last, so that they never replace a package of the environment, such as vLLM's torch. Only llama.cpp comes
    first, because the reason for installing it may be that the environment's build cannot use the GPU.
    """
    for name in _FOLDER_NAMES:
        path = str(folder(name))
        if os.path.isdir(path) and path not in sys.path:
            sys.path.insert(0 if name == "llama" else len(sys.path), path)
