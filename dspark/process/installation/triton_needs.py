"""Finds what this machine lacks for Triton, which compiles the kernels of the engine `cuda`.

torch for CUDA brings Triton on Linux. But Triton builds its launcher from C at the first use, with tools that no wheel
brings. `python -m dspark.process.installation.triton_needs` prints a warning if one of them is missing.
"""

import os
import shutil
import sys
import sysconfig
from pathlib import Path

from dspark import system
from dspark.process.installation import packages
from dspark.process.output import streams


def describe_missing() -> str | None:
    """Return what Triton lacks here, with the remedy, or None if it has everything."""
    if not system.IS_LINUX:
        return None if packages.has("triton") else "torch brings Triton only on Linux, which includes WSL"
    compilers = [os.environ["CC"]] if "CC" in os.environ else ["gcc", "clang"]  # where Triton looks
    missing_packages = {}
    if not any(map(shutil.which, compilers)):
        missing_packages["a C compiler"] = "gcc libc6-dev"
    if not Path(sysconfig.get_path("include"), "Python.h").is_file():
        missing_packages["Python's headers"] = f"python{sysconfig.get_python_version()}-dev"
    if not missing_packages:
        return None
    command = f"sudo apt install {' '.join(missing_packages.values())}"
    return f"Triton needs {' and '.join(missing_packages)}: on Debian or Ubuntu, run `{command}`"


def warn_if_missing() -> None:
    """Tell the user who has just installed torch for a GPU what else the kernels need."""
    if missing := describe_missing():
        print(f"warning: --device cuda will run without its fast kernels, because {missing}", file=sys.stderr)


if __name__ == "__main__":
    streams.prepare()
    warn_if_missing()
