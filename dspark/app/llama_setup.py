"""What `make serve` runs first: installs llama.cpp if the target needs it, or could use this machine's GPU with it.

python -m dspark.app.llama_setup TARGET
"""

from __future__ import annotations

import os
import subprocess
import sys

from dspark.errors import UserError
from dspark.models.engines.llama_cpp import llama_install
from dspark.models.engines.llama_cpp.library import SWITCH
from dspark.models.engines.llama_cpp.llama_install import CPU, GUIDE, Backend
from dspark.models.files.target_source import TargetSource
from dspark.targets.source import GgufSource, locate, servable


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
    """Raises UserError for a file that llama.cpp would refuse too: it cannot be read, or lacks what every model has."""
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


def main(target: str) -> int:
    """The exit status. A build that fails ends `make serve` only if the target cannot be served without it."""
    if not llama_install.is_missing() or (is_needed := needs_llama(target)) is None:
        return 0
    backend = llama_install.backend_here()
    if not backend.can_build():
        print(f"setup: llama.cpp needs {backend.toolkit} for this machine's GPU: see {GUIDE}", flush=True)
        backend = CPU
    why = f"no other engine serves {target}" if is_needed else "it runs a GGUF on this machine's GPU"
    backends = [one for one in (backend, llama_install.second_choice(backend)) if one and one is not CPU]
    if is_needed:
        if not backends and llama_install.recipe(CPU) != llama_install.recipe(CPU, is_fallback=True):
            backends.append(CPU)  # first with the GPU that the user's own CMAKE_ARGS name
        backends.append(CPU)
    is_built = any(_install(one, why, is_fallback=number > 0) for number, one in enumerate(backends))
    return int(is_needed and not is_built)


def _install(backend: Backend, why: str, *, is_fallback: bool) -> bool:
    print(f"setup: compiling llama.cpp for {backend.name}, which takes 5 to 30 minutes, because {why}")
    print(f"setup: {llama_install.command(backend, is_fallback=is_fallback)}", flush=True)
    variables, words = llama_install.recipe(backend, is_fallback=is_fallback)
    if failed := subprocess.run(words, env=os.environ | variables).returncode:
        print(f"setup: the build has failed: {GUIDE} says what it needs, and {SWITCH}=0 leaves it out", file=sys.stderr)
    return not failed


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
