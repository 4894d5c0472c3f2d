"""Packages that an installation may lack, above all torch, and the command that adds one to this very environment."""

from __future__ import annotations

import importlib.util
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import metadata

from dspark import system
from dspark.errors import UserError

TORCH = "torch>=2.13,<2.15"
TORCH_INDEX = "https://download.pytorch.org/whl"
NEEDS_TORCH = "needs torch, which is not installed"


def has(module: str) -> bool:
    return importlib.util.find_spec(module) is not None


def torch_version() -> str | None:
    """Return torch's version from its metadata, since an import would take seconds. Return None if it is missing."""
    return metadata.version("torch") if has("torch") else None


def pip(verb: str, *words: str) -> list[str]:
    """Return a pip command for this environment. It uses uv if pip is missing, as in the environments of `uv tool`."""
    if not has("pip") and (uv := shutil.which("uv")):
        return [uv, "pip", verb, "--python", sys.executable, *(one for one in words if one not in _ONLY_OF_PIP)]
    return [sys.executable, "-P", "-m", "pip", verb, *words]


_ONLY_OF_PIP = ("--no-warn-conflicts", "--yes")


def quote_command(words: Sequence[str]) -> str:
    """Quote a command for the user's shell. Windows' shells have no single quotes, and also interpret < and >."""
    if system.IS_POSIX:
        return shlex.join(words)
    return " ".join(f'"{word}"' if set(word) & set("<>") else subprocess.list2cmdline([word]) for word in words)


def install_command(*words: str) -> str:
    return quote_command(pip("install", *words))


def torch_command() -> str:
    """Return the command that installs the right build of torch for this machine.

    The default build brings 3 GB of CUDA on Linux, and no CUDA on Windows.
    """
    has_gpu = bool(shutil.which("nvidia-smi"))
    if system.IS_LINUX and not has_gpu:
        return install_command(TORCH, "--index-url", f"{TORCH_INDEX}/cpu")
    if has_gpu and not system.IS_POSIX:
        return install_command(TORCH, "--index-url", f"{TORCH_INDEX}/cu130")
    return install_command(TORCH)


def _without_torch(what: str) -> UserError:
    return UserError(f"{what} {NEEDS_TORCH}: run `{torch_command()}`")


def need_torch(what: str) -> None:
    """Raise UserError if torch is not installed. `what` names the feature that needs it."""
    if not has("torch"):
        raise _without_torch(what)


@contextmanager
def explain_missing_torch(what: str) -> Iterator[None]:
    """An import of torch that fails in the block becomes UserError."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "torch" or has("torch"):
            raise
        raise _without_torch(what) from None
