"""Makes sure that the checks run the code of the checkout's commit, since their results are credited to it."""

import os
import subprocess
import sys
from pathlib import Path

from tests.tooling.release.results import REPORT_PAGE

PACKAGES = ("dspark", "proto/dspark_proto", "spark/dspark_spark", "spark/dspark_vllm", "workers/dspark_workers")
PRINT_ORIGIN = "import importlib.util, sys; spec = importlib.util.find_spec(sys.argv[1]); print(spec and spec.origin)"
DISTORTING_VARIABLES = (
    "PYTEST_ADDOPTS",  # It could deselect tests, which would then be neither run nor reported as skipped.
    "PYTHONOPTIMIZE",  # It would remove the asserts by which some checks fail.
    "MAKEFLAGS",  # It hands on options such as -i, with which a failing recipe succeeds.
    "GNUMAKEFLAGS",
)


def make_clean_environment() -> dict[str, str]:
    """Return this process's environment without the variables that could change a verdict."""
    return {name: value for name, value in os.environ.items() if name not in DISTORTING_VARIABLES}


def run_git(root: Path, *arguments: str) -> str:
    # In the terminal's session, a Ctrl-C would end git, and lose the result that is about to be saved.
    command = ["git", "--no-optional-locks", *arguments]
    return subprocess.check_output(command, cwd=root, start_new_session=True).decode(errors="backslashreplace")


def read_commit(root: Path) -> str:
    """Return the first eight digits of the checkout's commit."""
    return run_git(root, "rev-parse", "HEAD")[:8]


def list_uncommitted_paths(root: Path) -> list[str]:
    """Return the paths that are changed, deleted or new, without the report that the gate itself writes."""
    entries = run_git(root, "status", "--porcelain", "-z", "--no-renames", "--untracked-files=all").split("\0")[:-1]
    return [path for entry in entries if (path := entry[len("XY ") :]) != REPORT_PAGE]


def find_mismatch(root: Path, commit: str) -> str | None:
    """Return how the code that a check would run differs from `commit`, or None."""
    if read_commit(root) != commit:
        return f"the checkout has left the commit {commit}"
    if paths := list_uncommitted_paths(root):
        return f"{paths[0]} is not committed"
    for package in PACKAGES:
        folder = root / package
        if folder.exists() and not is_installed_from(folder):
            return f"{sys.executable} does not import {folder.name} from {folder}"
    if (root / "Makefile").exists() and not is_build_current(root):
        return "the C sources or the dependencies have changed since the installation"
    return None


def is_installed_from(folder: Path) -> bool:
    # -P leaves the working directory off the path, as it is for the `dspark` command and for a server's children.
    command = [sys.executable, "-P", "-c", PRINT_ORIGIN, folder.name]
    # In the terminal's session, a Ctrl-C would end the command before the runner can stop in order.
    origin = subprocess.check_output(command, text=True, start_new_session=True)
    return Path(origin.strip()).resolve() == (folder / "__init__.py").resolve()


def is_build_current(root: Path) -> bool:
    # make cannot take a path with spaces, which the folders above the checkout may have.
    venv = os.path.relpath(sys.prefix, root)
    command = ["make", "--question", "--silent", "setup", f"VENV={venv}"]
    question = subprocess.run(command, cwd=root, env=make_clean_environment(), check=False, start_new_session=True)
    return question.returncode == 0
