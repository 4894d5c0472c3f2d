"""Makes sure that the checks will run this checkout's code, since their results are credited to its digest."""

import subprocess
import sys
from pathlib import Path

PACKAGES = ("dspark", "proto/dspark_proto", "spark/dspark_spark", "spark/dspark_vllm", "workers/dspark_workers")
PRINT_ORIGIN = "import importlib.util, sys; spec = importlib.util.find_spec(sys.argv[1]); print(spec and spec.origin)"


def find_mismatch(root: Path) -> str | None:
    """Return how this interpreter's installation differs from the checkout at `root`, or None."""
    for package in PACKAGES:
        folder = root / package
        if folder.exists() and not is_installed_from(folder):
            return f"{sys.executable} does not import {folder.name} from {folder}"
    if (root / "Makefile").exists() and not is_build_current(root):
        return "the C sources or the dependencies have changed since the installation"
    return None


def is_installed_from(folder: Path) -> bool:
    # -P leaves the working directory off the path, as it is for the `dspark` command and for a server's children.
    origin = subprocess.check_output([sys.executable, "-P", "-c", PRINT_ORIGIN, folder.name], text=True)
    return Path(origin.strip()).resolve() == (folder / "__init__.py").resolve()


def is_build_current(root: Path) -> bool:
    question = subprocess.run(["make", "--question", "--silent", "setup"], cwd=root, check=False)
    return question.returncode == 0
