"""Installs llama.cpp for `make serve`, if the target needs it, or could use this machine's GPU with it.

    python -m dspark.app.llama_setup [TARGET]

Without a target, it installs the best build for this machine. For a GGUF that dspark's own engines refuse, it falls
back to compiling for the CPU, and then to the CPU wheel. For a damaged GGUF, it installs nothing.
"""

import sys

from dspark.app.installing import llama, staging
from dspark.errors import UserError
from dspark.models.engines.llama_cpp import llama_install
from dspark.models.engines.llama_cpp.library import SWITCH
from dspark.models.engines.llama_cpp.llama_install import CPU
from dspark.process.output import streams
from dspark.targets.source import GgufSource, check_servable, locate


def needs_llama(target: str) -> bool | None:
    """Return whether dspark's own engines refuse a GGUF. Return None if the target is no intact language-model GGUF."""
    try:
        located = locate(target)  # keep this object: its temporary header files are deleted with it
        source = located.source
    except UserError:
        return None  # `serve` explains it
    if not isinstance(source, GgufSource) or not llama_install.is_language_model(source):
        return None
    try:
        check_servable(source)
    except UserError:
        return True
    return False


def main(target: str | None = None) -> int:
    """Return the exit status. A failure ends `make serve` only if the target cannot be served without llama.cpp."""
    is_needed: bool | None = True
    if target is not None:
        is_needed = needs_llama(target) if llama_install.is_missing() else None
        if is_needed is None:
            return 0
    attempts = llama.plan_attempts([*llama.gpu_backends(), CPU] if is_needed else llama.gpu_backends())
    # The CPU's wheel comes last here, because a build uses all instructions that the processor has.
    attempts.sort(key=lambda attempt: isinstance(attempt, llama.LlamaWheel) and attempt.backend is CPU)
    if attempts and target is not None:
        why = f"no other engine serves {target}" if is_needed else "it runs a GGUF on this machine's GPU"
        staging.say(f"installing llama.cpp, because {why} ({SWITCH}=0 leaves it out)")
    is_installed = llama.install_first_working(attempts)
    return 1 if is_needed and not is_installed else 0


if __name__ == "__main__":
    streams.prepare()
    try:
        sys.exit(main(*sys.argv[1:2]))
    except UserError as error:
        sys.exit(f"dspark: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
