"""What `make serve` runs first: installs llama.cpp if the target needs it, or could use this machine's GPU with it.

python -m dspark.app.llama_setup [TARGET]

Without a target it installs the best that this machine can have.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial

from dspark.app.doctor.machine import NO_GPU
from dspark.errors import UserError
from dspark.models.engines.llama_cpp import llama_install
from dspark.models.engines.llama_cpp.library import SWITCH
from dspark.models.engines.llama_cpp.llama_install import CPU, GUIDE, PACKAGE, Backend
from dspark.models.files.target_source import TargetSource
from dspark.process import packages
from dspark.targets.source import GgufSource, locate, servable

_DOCTOR_S = 600


def _needs(source: TargetSource) -> bool | None:
    if not isinstance(source, GgufSource):
        return None
    try:
        _check_is_whole(source)
    except UserError:
        return None
    try:
        servable(source)
    except UserError:
        return True
    return False


def _check_is_whole(source: GgufSource) -> None:
    """Raise UserError for a file that llama.cpp would refuse too: it is unreadable, or lacks what every model has."""
    source.file.sizes()
    container = source.file.container
    container.required("tokenizer.ggml.model")
    count = len(container.required("tokenizer.ggml.tokens"))
    for key in ("token_type", "scores"):
        if 0 < len(container.optional(f"tokenizer.ggml.{key}", ())) < count:
            raise UserError(f"tokenizer.ggml.{key} is shorter than the vocabulary")


def needs_llama(target: str) -> bool | None:
    """Whether dspark's own engines refuse it. None where it is no GGUF or a damaged one, which `serve` explains."""
    try:
        located = locate(target)  # its headers last as long as it does
        return _needs(located.source)
    except UserError:
        return None


def main(target: str | None = None) -> int:
    """The exit status. A failure ends `make serve` only if the target cannot be served without llama.cpp."""
    is_needed: bool | None = True
    if target is not None and (not llama_install.is_missing() or (is_needed := needs_llama(target)) is None):
        return 0
    why = f"no other engine serves {target}" if is_needed else "it runs a GGUF on this machine's GPU"
    installers = list(_installers(with_cpu=bool(is_needed)))
    if installers and target is not None:
        print(f"setup: installing llama.cpp, because {why} ({SWITCH}=0 leaves it out)")
    installed = any(install() for install in installers)
    return 1 if is_needed and not installed else 0


def _installers(*, with_cpu: bool) -> Iterator[Callable[[], bool]]:
    """Yield the ways to install llama.cpp, the best first.

    For a CPU, compiling comes before the wheel, because it uses all instructions that the processor has.
    """
    best = llama_install.detect_backend()
    builds = 0
    for backend in (best, llama_install.fallback_backend(best)):
        if backend is None or backend is CPU:
            continue
        yield partial(_install_wheel, backend)
        if backend.can_build() or backend is best:
            yield partial(_compile, backend, is_fallback=builds > 0)
            if backend.can_build():
                builds += 1
    if with_cpu:
        if not builds and llama_install.build_recipe(CPU) != llama_install.build_recipe(CPU, is_fallback=True):
            yield partial(_compile, CPU, is_fallback=False)  # first with the GPU that the user's own CMAKE_ARGS name
            builds += 1
        yield partial(_compile, CPU, is_fallback=builds > 0)
        yield partial(_install_wheel, CPU)


def _install_wheel(backend: Backend) -> bool:
    """Install a prebuilt wheel, and return whether it works.

    A wheel that fails the check is removed, or every later start would use it.
    """
    if (words := llama_install.wheel_command(backend)) is None:
        return False
    print(f"setup: trying its makers' wheel for {backend.name}: {packages.quote_command(words)}", flush=True)
    if subprocess.run(words).returncode:
        print(f"setup: no wheel came ({llama_install.MIRROR} names a mirror of their index)", file=sys.stderr)
        return False
    if complaint := _doctors_complaint(backend):
        print(f"setup: the wheel fails `dspark doctor`, and is removed: {complaint}", file=sys.stderr, flush=True)
        subprocess.run(packages.pip("uninstall", "--yes", PACKAGE))
    return not complaint


def _doctors_complaint(backend: Backend) -> str | None:
    """Return what `dspark doctor` finds wrong with llama.cpp, if anything.

    It runs in its own process, because a library for another processor or driver can crash or hang.
    """
    command = [sys.executable, "-P", "-m", "dspark.cli", "doctor", "--json"]
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, timeout=_DOCTOR_S)
        report = json.loads(done.stdout)
    except subprocess.TimeoutExpired:
        return f"it gave no answer in {_DOCTOR_S} s"
    except ValueError:
        return f"it ended with status {done.returncode}"
    harmless = (NO_GPU,) if backend is CPU else ()
    found = [one for one in report["findings"] if one.startswith("llama") and not one.startswith(harmless)]
    return "; ".join(found) if report["llama_cpp"] else "it did not get as far as llama.cpp"


def _compile(backend: Backend, *, is_fallback: bool) -> bool:
    if not backend.can_build():
        print(f"setup: to compile llama.cpp for this machine's GPU, install {backend.toolkit}: see {GUIDE}", flush=True)
        return False
    print(f"setup: compiling llama.cpp for {backend.name}, which takes 5 to 30 minutes")
    print(f"setup: {llama_install.command(backend, is_fallback=is_fallback)}", flush=True)
    variables, words = llama_install.build_recipe(backend, is_fallback=is_fallback)
    if failed := subprocess.run(words, env=os.environ | variables).returncode:
        print(f"setup: the build has failed: {GUIDE} says what it needs", file=sys.stderr)
    return not failed


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:2]))
