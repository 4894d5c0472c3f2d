"""Offers to install llama.cpp or torch before a model is downloaded, if this machine's GPU would stay unused.

Nothing is asked or installed unless a person is at the terminal. `dspark run` comes through here before it can
start its server, so slow modules are imported only once there is somebody to ask.
An *add-on* is an optional package that `dspark install` provides.
"""

import sys
from copy import replace

from dspark import system
from dspark.app.instances import head_start
from dspark.errors import UserError
from dspark.models.engines.engine import AUTO, AUTO_LAYERS, LLAMA
from dspark.process.hardware import nvidia
from dspark.process.installation import packages
from dspark.startup.settings import ModelOptions
from dspark.startup.settings.common import DEFAULT_TARGET


def offer_for_model(model: str | None) -> list[str]:
    """Make the offer for a server that will run in another process, and return further arguments for that server."""
    options = offer_installation(ModelOptions(model or DEFAULT_TARGET, n_gpu_layers=AUTO_LAYERS))
    return [] if options.device == "cpu" else ["--device", options.device]


def offer_installation(options: ModelOptions) -> ModelOptions:
    """Ask whether to install what would run the model on the GPU, and return the options to start with.

    If the installation fails, the start continues as it would have without the offer.
    """
    if not _is_interactive():
        return options
    from dspark.models.engines.llama_cpp import llama_install

    if llama_install.detect_backend() is llama_install.CPU:
        return options
    try:
        addon = _find_missing_addon(options)
    except UserError:
        return options  # the start reports what is wrong with the model or the options
    if addon is None or not _ask(addon):
        return options
    from dspark.app.installing import llama, pytorch

    head_start.cancel()  # a server process that was started early would not see the add-on
    try:
        if addon == "llama":
            llama.install(build=bool(options.rpc))
            return options
        pytorch.install()
    except UserError as error:
        print(f"warning: {error}", file=sys.stderr)
        return options
    if options.device != "cpu":
        return options
    print("This start uses the GPU. For later ones, give --device cuda.", file=sys.stderr)
    return replace(options, device="cuda")


def _is_interactive() -> bool:
    is_terminal = sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
    return is_terminal and system.is_in_foreground(sys.stdin.fileno())  # a background job that reads is stopped


def _find_missing_addon(options: ModelOptions) -> str | None:
    """Return the add-on that would run the model on the GPU with these options, or None. Only headers are read."""
    from dspark.app.serving import process_setup
    from dspark.models.engines.llama_cpp import llama_install
    from dspark.models.files.embedding_checkpoints import is_embedding_checkpoint
    from dspark.targets.source import GgufSource, locate

    lacks_torch = not packages.has("torch") and nvidia.has_visible_gpu()
    if options.device != "cpu":
        return "torch" if lacks_torch else None
    engine_options = process_setup.engine_options(options)
    if options.n_gpu_layers in (None, 0) or engine_options.needs_packed:  # the user has chosen the CPU
        return None
    llama_helps = options.engine in (AUTO, LLAMA) and llama_install.lacks_gpu_build()
    torch_helps = options.engine in (AUTO, "torch") and lacks_torch and not engine_options.needs_llama
    if not (llama_helps or torch_helps):
        return None
    located = locate(options.target)  # kept in a variable, since its temporary headers are deleted with it
    if isinstance(located.source, GgufSource):  # torch would expand its quantised weights
        return "llama" if llama_helps and llama_install.is_language_model(located.source) else None
    return "torch" if torch_helps and not is_embedding_checkpoint(located.source.path) else None


def _ask(addon: str) -> bool:
    """Ask whether to install `addon`. The end of input counts as no."""
    from dspark.models.engines.llama_cpp import llama_install

    if addon == "llama":
        description = (
            f"llama.cpp for {llama_install.detect_backend().name}, which is compiled if no prebuilt wheel works"
        )
    else:
        description = "torch for CUDA, a download of about 3 GB"
    print(f"To run this model on the GPU, dspark needs {description}.", file=sys.stderr)
    print("Install it now? [Y/n] ", end="", file=sys.stderr, flush=True)
    answer = sys.stdin.readline()
    if answer and answer.strip().lower() in ("", "y", "yes"):
        return True
    print(
        f"`{packages.install_remedy(addon)}` installs it later, and --device cpu skips this question.", file=sys.stderr
    )
    return False
