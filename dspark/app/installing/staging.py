"""Installs an optional package (*add-on*) into a staging folder, checks it there, and only then puts it in place.

Invariants:

- A failed or interrupted installation leaves the earlier add-on as it was.
- A folder that holds anything of the user's is never replaced.
- One installation runs at a time, and it first deletes what a killed installation has left.
- All output goes to standard error, because `dspark run` keeps standard output for the answer.
"""

import importlib
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path

from dspark import system
from dspark.errors import UserError
from dspark.process.children.signals import exit_on_signals
from dspark.process.installation import addons, packages

CHECK_TIMEOUT_S = 600
STAGING_FOLDER = ".dspark-staging"
_STDERR_DESCRIPTOR = 2


class AttemptFailedError(UserError):
    """One way of installing an add-on has failed. Another may still work."""


def say(line: str) -> None:
    print(f"install: {line}", file=sys.stderr, flush=True)


class StagedAddon:
    """An add-on that is being installed. `root` is laid out like `addons.root()`, and has only this add-on."""

    def __init__(self, root: Path, name: str) -> None:
        self.root = root
        self.folder = root / addons.folder(name).name

    def install(
        self, *arguments: str, index: str | None = None, subfolder: str = "", variables: Mapping[str, str] | None = None
    ) -> None:
        """Run `pip install`, or its equivalent in uv, into the add-on. Raises AttemptFailedError.

        `index` replaces all the user's indexes, in which a build for other hardware could have a higher version.
        """
        environment = {**os.environ, **(variables or {})}
        command = [*self._installer, "--target", str(self.folder / subfolder), *arguments]
        if index:
            command += ["--index-url", index, "--extra-index-url", index]
            environment["PIP_EXTRA_INDEX_URL"] = index  # the option alone would keep pip's configured indexes
        status = _run(command, environment)
        if status:
            raise AttemptFailedError(f"the package installer ended with status {status}, for the reason above")

    @cached_property
    def _installer(self) -> list[str]:
        """The start of an install command. The environments of uv have no pip, and uv may not be on the PATH."""
        python = sys.executable
        if not packages.has("pip"):
            if uv := shutil.which("uv"):
                return [uv, "pip", "install", "--python", python]
            pip_venv = self.root / "pip"
            if _run([sys.executable, "-P", "-m", "venv", str(pip_venv)], os.environ):
                raise UserError("neither pip nor uv is available: put uv on the PATH, or install pip for this Python")
            python = os.path.join(sysconfig.get_path("scripts", "venv", {"base": str(pip_venv)}), "python")
        # Compiling all of torch to bytecode would take a minute, and most of it is never imported.
        options = ["--no-compile", "--no-user", "--no-warn-conflicts", "--disable-pip-version-check"]
        return [python, "-P", "-m", "pip", "install", *options]


def _run(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command, and return its exit status. If this process is interrupted, end the command's compilers too."""
    import psutil

    with subprocess.Popen(command, env=environment, stdout=_STDERR_DESCRIPTOR) as child:
        try:
            return child.wait()
        finally:
            if child.poll() is None:
                parent = psutil.Process(child.pid)
                for process in [parent, *parent.children(recursive=True)]:
                    with suppress(psutil.NoSuchProcess):
                        process.kill()


@contextmanager
def staged(name: str) -> Iterator[StagedAddon]:
    """Yield an empty stage, which replaces the add-on `name` if the block succeeds. Raises UserError."""
    root = addons.root()
    stage = StagedAddon(root / STAGING_FOLDER, name)
    try:
        _check_replaceable(addons.folder(name))
        root.mkdir(parents=True, exist_ok=True)
        with (root / ".lock").open("ab") as lock, exit_on_signals():
            if not system.try_lock(lock.fileno()):
                raise UserError(f"another `dspark install` is writing to {root}: wait until it has finished")
            shutil.rmtree(stage.root, ignore_errors=True)
            # In a custom root, release 0.6.0's `.staging` may be the user's.
            if not os.environ.get(addons.ROOT_VARIABLE):
                shutil.rmtree(root / ".staging", ignore_errors=True)
            try:
                stage.folder.mkdir(parents=True)
                addons.mark(stage.folder)  # so that `check` imports it
                yield stage
                addons.mark(stage.folder)
                _check_replaceable(addons.folder(name))  # again, because a build can take half an hour
                _swap_in(stage, addons.folder(name))
            finally:
                shutil.rmtree(stage.root, ignore_errors=True)
    except OSError as error:
        raise UserError(
            f"cannot install into {root} ({error}): stop any dspark that uses it, or set {addons.ROOT_VARIABLE} to a "
            "folder that you can write to"
        ) from None
    addons.activate()
    importlib.invalidate_caches()
    say(f"{name} is installed in {addons.folder(name)}")


def _check_replaceable(destination: Path) -> None:
    """Raise UserError unless `destination` is missing, empty, or nothing but an add-on."""
    remedy = f"move that away, or set {addons.ROOT_VARIABLE} to a folder that only dspark uses"
    if os.path.lexists(destination) and not (destination.is_dir() and os.access(destination, os.R_OK)):
        raise UserError(f"{destination} exists, and is not an add-on: {remedy}")
    if foreign_entries := addons.list_foreign_entries(destination):
        examples = ", ".join(foreign_entries[:3])
        raise UserError(f"{destination} holds what dspark has not installed, such as {examples}: {remedy}")


def _swap_in(stage: StagedAddon, destination: Path) -> None:
    """Move the staged add-on to `destination`. A rename cannot replace a folder, so the old add-on moves away first."""
    old_addon = stage.root / "earlier"
    try:
        if destination.exists():
            destination.rename(old_addon)
        stage.folder.rename(destination)
    finally:
        if old_addon.exists() and not destination.exists():
            old_addon.rename(destination)


def check(name: str, root: Path, *, on_gpu: bool) -> None:
    """Run a test computation with the add-on in `root`, and raise AttemptFailedError unless its results are right.

    A child process does that, because a library for another processor or driver can crash or hang.
    """
    say(f"checking {name} with a computation on the {'GPU' if on_gpu else 'CPU'}")
    command = [sys.executable, "-P", "-m", "dspark.app.installing.trial", name, "gpu" if on_gpu else "cpu"]
    environment = {**os.environ, addons.ROOT_VARIABLE: str(root)}
    try:
        child = subprocess.run(
            command, env=environment, capture_output=True, text=True, errors="replace", timeout=CHECK_TIMEOUT_S
        )
    except subprocess.TimeoutExpired:
        raise AttemptFailedError(f"its check gave no answer in {CHECK_TIMEOUT_S} s") from None
    if crash := system.describe_crash(child.returncode):
        raise AttemptFailedError(f"it crashes on this machine ({crash})")
    if child.returncode:
        last_line = child.stderr.strip().rpartition("\n")[2]
        raise AttemptFailedError(last_line or f"its check ended with status {child.returncode}")


def is_working(name: str, *, on_gpu: bool) -> bool:
    """Check the package that is installed now, and tell the user the result."""
    try:
        check(name, addons.root(), on_gpu=on_gpu)
    except AttemptFailedError as error:
        say(f"the installed {name} fails: {error}")
        return False
    say(f"{name} is already installed, and works")
    return True
