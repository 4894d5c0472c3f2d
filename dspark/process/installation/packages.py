"""Checks for optional packages, above all torch, and builds the commands that would add them to this installation."""

import filecmp
import importlib.util
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import metadata

from dspark import system
from dspark.errors import MissingTorchError, UserError
from dspark.process.hardware import nvidia

TORCH = "torch>=2.13,<2.17"


def has(module: str) -> bool:
    """Return whether a module is installed."""
    return importlib.util.find_spec(module) is not None


def torch_version() -> str | None:
    """Return torch's version from its metadata, since an import would take seconds. Return None if it is missing."""
    return metadata.version("torch") if has("torch") else None


def quote_command(words: Sequence[str]) -> str:
    """Quote a command for the user's shell. Windows' shells have no single quotes, and also interpret < and >."""
    if system.IS_POSIX:
        return shlex.join(words)
    return " ".join(f'"{word}"' if set(word) & set("<>") else subprocess.list2cmdline([word]) for word in words)


def install_command(*words: str) -> str:
    """Return a `pip install` command for this environment. It uses uv if pip is missing."""
    if not has("pip") and shutil.which("uv"):
        return quote_command(["uv", "pip", "install", "--python", sys.executable, *words])
    return quote_command([sys.executable, "-P", "-m", "pip", "install", *words])


def install_remedy(*words: str) -> str:
    """Return a `dspark install` command that reaches this installation, even if it is not the one on the PATH."""
    script_on_path = shutil.which("dspark")
    installed_script = shutil.which("dspark", path=sysconfig.get_path("scripts"))
    if installed_script is None:
        program = [sys.executable, "-P", "-m", "dspark.cli"]
    elif script_on_path and filecmp.cmp(script_on_path, installed_script, shallow=False):
        # uv and pipx link the script, or on Windows copy it.
        program = ["dspark"]
    else:
        program = [installed_script]
    return quote_command([*program, "install", *words])


def _missing_torch_error(what: str) -> MissingTorchError:
    return MissingTorchError(f"{what} needs torch, which is not installed: run `{install_remedy('torch')}`")


def need_torch(what: str, device: str = "cpu") -> None:
    """Raise UserError if torch is not installed. `what` names the feature that needs it, to compute on `device`."""
    if has("torch"):
        return
    if device.startswith("cuda") and not nvidia.list_gpus():  # installing torch would not help
        raise UserError(
            f"--device {device}: no NVIDIA GPU was found: check the driver with `nvidia-smi`, or leave out --device, "
            "which llama.cpp does not need to use other GPUs"
        )
    raise _missing_torch_error(what)


@contextmanager
def explain_missing_torch(what: str) -> Iterator[None]:
    """Turn a failed import of torch in the block into a UserError that says how to install it."""
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "torch" or has("torch"):
            raise
        raise _missing_torch_error(what) from None
