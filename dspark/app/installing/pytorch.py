"""Implements `dspark install torch`, which installs the build of torch that suits this machine.

torch's default build brings 3 GB of CUDA on Linux, and no CUDA on Windows. Other builds are in PyTorch's own indexes.
torch goes into a temporary *stage* first, and then into dspark's folder of optional packages, not into `site-packages`.
"""

import importlib.util
import os
import platform
from importlib import metadata
from pathlib import Path

from dspark.app.installing import staging
from dspark.app.installing.staging import AttemptFailedError, StagedAddon, say
from dspark.errors import UserError
from dspark.process.hardware import nvidia
from dspark.process.installation import addons, packages, triton_needs

INDEX = "https://download.pytorch.org/whl"
MIRROR_VARIABLE = "TORCH_INDEX"
"""The environment variable that names the index to take torch from, instead of an index below `INDEX`."""


def install(
    backend_name: str | None = None, *, check: bool = True, cuda_version: nvidia.CudaVersion | None = None
) -> None:
    """Do what `dspark install torch` asks for. Without options, a torch that works is kept. Raises UserError."""
    if backend_name not in (None, "cpu", "cuda"):
        raise UserError(f"--backend {backend_name}: torch is installed for cpu or cuda; other GPUs need llama.cpp")
    on_gpu = backend_name == "cuda" if backend_name else bool(nvidia.list_gpus())
    index = choose_index(on_gpu, cuda_version)
    has_options = backend_name or cuda_version
    if has_options or not (packages.has("torch") and staging.is_working("torch", on_gpu=on_gpu)):
        _install_addon(index, on_gpu, check)
    if on_gpu:
        triton_needs.warn_if_missing()


def _install_addon(index: str | None, on_gpu: bool, check: bool) -> None:
    if _is_in_environment():  # other programs may depend on exactly that build, so dspark does not replace it
        raise UserError(f"this environment has a torch of its own, which takes precedence: {_advise_replacing(index)}")
    say(f"downloading torch for {'CUDA (about 3 GB)' if on_gpu else 'the CPU (about 200 MB)'}")
    with staging.staged("torch") as stage:
        _download(stage, index)
        if check:
            _check(stage, on_gpu)


def choose_index(on_gpu: bool, cuda_version: nvidia.CudaVersion | None = None) -> str | None:
    """Return the index that has the right build, or None if that is the user's usual index."""
    if mirror := os.environ.get(MIRROR_VARIABLE):
        return mirror
    if not on_gpu:
        return f"{INDEX}/cpu" if platform.system() == "Linux" else None
    max_version = cuda_version or nvidia.driver_cuda_version()
    if max_version and max_version < (13, 0):
        return f"{INDEX}/cu126"
    return None if platform.system() == "Linux" else f"{INDEX}/cu130"


def _advise_replacing(index: str | None) -> str:
    """Return the advice on how to replace the environment's own torch by the build in `index`."""
    command = packages.install_command("--force-reinstall", packages.TORCH, *(["--index-url", index] if index else []))
    if index and _has_old_pip():
        upgrade = packages.install_command("--upgrade", "pip")
        return f"upgrade pip with `{upgrade}`, and then replace torch with `{command}`"
    return f"replace it with `{command}`"


def _has_old_pip() -> bool:
    """Return whether pip may reject torch's dependencies in PyTorch's indexes, as Debian 12's pip 23.0.1 does."""
    try:
        return int(metadata.version("pip").partition(".")[0]) < 24
    except metadata.PackageNotFoundError:
        return False


def _is_in_environment() -> bool:
    """Return whether torch is installed outside dspark's folder of optional packages."""
    spec = importlib.util.find_spec("torch")
    return bool(spec and spec.origin and not Path(spec.origin).is_relative_to(addons.root()))


def _download(stage: StagedAddon, index: str | None) -> None:
    """Install torch from `index`, and its dependencies from the user's usual index, since a mirror may lack them."""
    try:
        stage.install("--no-deps", packages.TORCH, index=index)
    except AttemptFailedError as error:
        raise UserError(
            f"torch could not be downloaded: {error} ({MIRROR_VARIABLE} names a mirror of its index)"
        ) from None
    (torch,) = metadata.distributions(name="torch", path=[str(stage.folder)])
    dependencies = [line for line in torch.requires or () if "extra ==" not in line]
    stage.install("--upgrade", *dependencies)  # without the option, pip warns that the folder `bin` exists


def _check(stage: StagedAddon, on_gpu: bool) -> None:
    try:
        staging.check("torch", stage.root, on_gpu=on_gpu)
    except AttemptFailedError as error:
        remedy = ": update NVIDIA's driver, or give --cuda-version 12.6 for a GPU older than Turing" if on_gpu else ""
        raise UserError(f"torch fails its check, and is not kept: {error}{remedy}") from None
