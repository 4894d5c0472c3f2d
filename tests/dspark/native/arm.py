"""Commands that run programs for ARM in QEMU, among them the Python that `install_arm_python.sh` installs."""

import os
import shutil
from pathlib import Path

import pytest

from tests.dspark.native.compiler import ROOT

COMPILER = "aarch64-linux-gnu-gcc"
EMULATOR = "qemu-aarch64"
FOLDER = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "dspark", "arm-python")
PYTHON = FOLDER / "python" / "bin" / "python3"
C_LIBRARY_ROOT = "/usr/aarch64-linux-gnu"

needs_emulation = pytest.mark.skipif(
    not (shutil.which(COMPILER) and shutil.which(EMULATOR) and PYTHON.exists()),
    reason="needs Debian's gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user, and install_arm_python.sh",
)


def emulator(cpu):
    return [EMULATOR, "-L", C_LIBRARY_ROOT, "-cpu", cpu]


def python(cpu, installation=None):
    """Return the command of a Python that imports this checkout, or else the unpacked wheel in `installation`."""
    checkout = [ROOT, *(ROOT / name for name in ("proto", "spark", "workers"))]
    paths = [*([installation] if installation else checkout), FOLDER / "packages"]
    # Unless it may cache its bytecode, each start compiles NumPy in the emulator.
    variables = ["-U", "PYTHONDONTWRITEBYTECODE", "-E", f"PYTHONPATH={os.pathsep.join(map(str, paths))}"]
    return [*emulator(cpu), *variables, PYTHON, "-P"]
