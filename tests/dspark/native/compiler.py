"""Building the kernels of rows for a test, with the flags of the package and every warning an error."""

import shutil
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

from dspark.native.step_library import INSTRUCTIONS

ROOT = Path(__file__).resolve().parents[3]
NATIVE = ROOT / "dspark" / "native"
COMPILER = shutil.which("cc") or shutil.which("gcc")
STRICT = ["-Wall", "-Wextra", "-Wconversion", "-Wshadow", "-Wvla", "-Werror"]


def extension(name: str = "dspark.native._rows") -> dict[str, object]:
    """How the package is built, as pyproject.toml says it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    found: list[dict[str, object]] = project["tool"]["setuptools"]["ext-modules"]
    return next(module for module in found if module["name"] == name)


def package_sources() -> list[Path]:
    """What the package's build compiles."""
    named = extension()["sources"]
    assert isinstance(named, list)
    return [ROOT / source for source in named]


def compiled(folder: Path, *options: str, sources: Sequence[Path] | None = None) -> Path:
    assert COMPILER is not None
    target = folder / "_rows.so"
    flags = extension()["extra-compile-args"]
    assert isinstance(flags, list)
    inputs = [str(source) for source in (package_sources() if sources is None else sources)]
    command = [COMPILER, *flags, *STRICT, *options, f"-I{NATIVE}", "-fPIC", "-shared", "-o", str(target), *inputs]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
    return target


def list_step_flags():
    """Return the package's flags for the packed pass, with every warning as an error."""
    return [*extension("dspark.native._step")["extra-compile-args"], "-Werror", "-fPIC", f"-I{NATIVE / 'step'}"]


def build_step(folder, *compiler, level="-O2", unoptimised=(), step=NATIVE / "step"):
    """Build the packed pass as a shared library. The sets in `unoptimised` are for linking only, and take no time."""
    flags = list_step_flags()
    for source in step.rglob("*.c"):
        is_unoptimised = source.stem.removeprefix("step_") in unoptimised
        speed = ["-O0", "-Dalways_inline=unused", "-w"] if is_unoptimised else [level]
        subprocess.run([*compiler, *flags, *speed, "-c", source], cwd=folder, check=True)
    library = folder / "_step.so"
    subprocess.run([*compiler, "-shared", *folder.glob("*.o"), "-lm", "-lpthread", "-o", library], check=True)
    return library


def check_known_bits(library, *arguments, python=(sys.executable,)):
    """Run `bit_matrix` on a library, which must have the known digests. Return the instruction sets that ran."""
    command = [*python, "-m", "tests.dspark.native.bit_matrix", "--library", library, *arguments]
    ended = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    print(ended.stdout)
    assert ended.returncode == 0
    return {line.split()[0] for line in ended.stdout.splitlines()}


def digests(*command):
    """Run step_check.c, and return its digests by instructions, format and narrowness.

    All results must agree with the plain code.
    """
    found = {}
    for line in subprocess.check_output(command, text=True).splitlines():
        code, stored, narrow, distance, same_bits, digest = line.split()
        assert float(distance) < (0.03 if narrow == "1" else 0.001), line
        assert same_bits == "1", line
        found[INSTRUCTIONS[int(code)], stored, narrow] = digest
    return found
