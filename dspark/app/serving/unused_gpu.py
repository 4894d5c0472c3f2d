"""Tells the user when a model runs on the CPU although the machine has a GPU. It avoids the slow import of torch.

An *engine* is the backend that computes a model. Only the engines llama.cpp (`LLAMA`) and torch can use a GPU.
"""

from dspark.app.console import say
from dspark.models.engines.engine import AUTO_LAYERS, LLAMA, ModelEngine
from dspark.models.engines.llama_cpp import llama_install
from dspark.process.hardware import nvidia
from dspark.process.installation import packages
from dspark.startup.settings import ModelOptions


def print_remark(options: ModelOptions, engine: ModelEngine | None = None) -> None:
    """Print the `remark`, if there is one."""
    if line := remark(options, engine):
        say(line)


def remark(options: ModelOptions, engine: ModelEngine | None) -> str | None:
    """Return why the GPU is unused and what would help, or None. `engine` is the target's, and None on a worker."""
    from dspark.targets.source import GgufSource  # this import would slow every command's start by a quarter

    if engine is not None and engine.gpus:
        return None
    on_llama = engine is not None and engine.name == LLAMA
    if on_llama and options.n_gpu_layers not in (None, 0, AUTO_LAYERS):
        return f"warning: --n-gpu-layers has no effect, since llama.cpp finds no GPU: {explain_missing_gpu()}"
    if options.device != "cpu":
        return None
    is_worker_on_gpu = engine is None and options.n_gpu_layers and llama_install.built_for_gpus()
    if is_worker_on_gpu:
        return None
    can_use_llama = options.n_gpu_layers == AUTO_LAYERS and llama_install.detect_backend() is not llama_install.CPU
    if engine is not None and isinstance(engine.source, GgufSource):
        # torch is no remedy here: it would expand the quantised weights, and need several times the VRAM.
        remedies = [_llama_remedy()] if can_use_llama else []
    else:
        remedies = _torch_remedies()
        if can_use_llama:
            remedies.append(f"the engine {LLAMA} runs a GGUF on it, as {llama_install.GUIDE} shows")
    return f"this machine's GPU is not used: {'; or '.join(remedies)}" if remedies else None


def _llama_remedy() -> str:
    if llama_install.built_for_gpus():
        return f"give --engine {LLAMA}, after `dspark doctor` has shown that it finds the GPU"
    obstacle = llama_install.obstacle() or f"its build is for the CPU: {llama_install.install_advice()}"
    return f"{LLAMA} would run this GGUF on it, but {obstacle}"


def explain_missing_gpu() -> str:
    """Explain why the installed llama.cpp lists no GPU."""
    if llama_install.built_for_gpus():
        return f"check the GPU's driver, as {llama_install.GUIDE} says"
    if llama_install.detect_backend() is llama_install.CPU:
        return "it was built for the CPU, and this machine shows none"
    return llama_install.install_advice()


def _torch_remedies() -> list[str]:
    if not nvidia.has_visible_gpu():
        return []
    version = packages.torch_version()
    if version is None or version.endswith("+cpu"):
        return [f"run `{packages.install_remedy('torch')}`, then give --device cuda"]
    return ["--device cuda runs on it"]
