"""Chooses the build of llama.cpp for this machine, says how to install it, and inspects the installed build.

llama.cpp is optional, and has a separate build for each kind of GPU. Nothing here loads the library. Setting the
environment variable `library.SWITCH` to 0 disables llama.cpp.
"""

import importlib.util
import os
import platform
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from dspark.errors import UserError
from dspark.models.engines.llama_cpp import library
from dspark.process.hardware import nvidia
from dspark.process.installation import packages

if TYPE_CHECKING:
    from dspark.models.files.gguf_target import GgufSource

GUIDE = "docs/guides/mac-or-pc.md"
DRM = Path("/sys/class/drm")
DXG = Path("/dev/dxg")
"""The GPU's device file under WSL 2. It names no vendor, and Vulkan normally has only a software device there."""
_AMD = "0x1002"  # PCI vendor ids
_INTEL = "0x8086"
_NVIDIA = "0x10de"
GPU_LIBRARIES = ("metal", "cuda", "hip", "vulkan", "sycl", "musa", "opencl", "cann")


class LlamaBuildBackend(Struct, frozen=True):
    """A back end of llama.cpp, and the tools that building it needs."""

    name: str
    switch: str = ""
    """The CMake option that enables it."""
    compiler: str = ""
    """The program that compiles its kernels."""
    toolkit: str = ""
    """The product that includes the compiler, as messages name it."""
    home: str = ""
    """The compiler's usual folder, which is searched if it is not on the PATH."""

    def find_compiler(self) -> str | None:
        return shutil.which(self.compiler) or shutil.which(self.compiler, path=self.home)

    def can_build(self) -> bool:
        return not self.compiler or bool(self.find_compiler())


CPU = LlamaBuildBackend("the CPU")
METAL = LlamaBuildBackend("Metal", "GGML_METAL")
CUDA = LlamaBuildBackend("CUDA", "GGML_CUDA", "nvcc", "the CUDA toolkit", "/usr/local/cuda/bin")
ROCM = LlamaBuildBackend("ROCm", "GGML_HIP", "hipconfig", "ROCm", "/opt/rocm/bin")
VULKAN = LlamaBuildBackend("Vulkan", "GGML_VULKAN", "glslc", "the Vulkan SDK")


def detect_backend() -> LlamaBuildBackend:
    """Return the best back end for this machine. CUDA needs only NVIDIA's driver, but ROCm must be installed."""
    if platform.system() == "Darwin":
        return METAL if platform.machine() == "arm64" else CPU
    if nvidia.has_driver():
        return CUDA
    if DXG.exists():
        return next((backend for backend in (ROCM, CUDA) if backend.can_build()), CPU)
    if platform.system() == "Windows":  # GPU drivers install `vulkaninfo` there
        return VULKAN if shutil.which("vulkaninfo") else CPU
    vendor_ids = set()
    for vendor in DRM.glob("renderD*/device/vendor"):
        with suppress(OSError):
            vendor_ids.add(vendor.read_text("utf-8").strip())
    if _AMD in vendor_ids and ROCM.can_build():
        return ROCM
    return VULKAN if vendor_ids & {_AMD, _INTEL, _NVIDIA} else CPU


def fallback_backend(backend: LlamaBuildBackend) -> LlamaBuildBackend | None:
    """Return the back end to try for the same GPU after the vendor's has failed, or None."""
    return VULKAN if backend in (CUDA, ROCM) and not DXG.exists() else None


def is_missing() -> bool:
    """Return whether installing would help: the pinned release is absent, and llama.cpp is not disabled."""
    return library.obstacle() is not None and os.environ.get(library.SWITCH) != "0"


def obstacle() -> str | None:
    """Return why llama.cpp cannot be used and how to fix that, or None."""
    return f"{library.obstacle()}: {install_advice()}" if is_missing() else library.obstacle()


def rpc_obstacle() -> str | None:
    """Return why layers cannot be offloaded to RPC servers and how to fix that, or None."""
    if os.environ.get(library.SWITCH) == "0" or _has_backend("rpc"):
        return library.obstacle()
    reason = library.obstacle() or "this llama-cpp-python was built without GGML_RPC"
    return f"{reason}: run `{packages.install_remedy('llama', '--build')}`"  # the official wheels have no RPC back end


def mtmd_obstacle() -> str | None:
    """Return why libmtmd cannot encode images and how to fix that, or None."""
    if reason := obstacle():
        return f"images need llama.cpp, and {reason}"
    if _has_library("mtmd"):
        return None
    if library.FOLDER_VARIABLE in os.environ:
        return f"the llama.cpp in {library.FOLDER_VARIABLE} has no libmtmd: build its target mtmd too"
    return f"this llama-cpp-python was built without libmtmd: run `{packages.install_remedy('llama', '--build')}`"


def lacks_gpu_build() -> bool:
    """Return whether no build for GPUs is installed, unless the user has disabled llama.cpp or provides a build."""
    is_chosen_by_user = os.environ.get(library.SWITCH) == "0" or library.FOLDER_VARIABLE in os.environ
    return not is_chosen_by_user and not built_for_gpus()


def built_for_gpus() -> bool:
    """Return whether the installed llama.cpp has a back end for any kind of GPU."""
    return _has_backend(*GPU_LIBRARIES)


def _has_backend(*names: str) -> bool:
    return _has_library(*(f"ggml-{name}" for name in names))


def _has_library(*names: str) -> bool:
    """Return whether the installed build has any of these shared libraries.

    It looks only at the file names, because loading the libraries would add a second to every start on a CPU.
    """
    if library.obstacle() or (spec := importlib.util.find_spec("llama_cpp")) is None or spec.origin is None:
        return False
    folder = Path(os.environ.get(library.FOLDER_VARIABLE) or Path(spec.origin).with_name("lib"))
    return any(any(folder.glob(f"*{name}.*")) for name in names)


def install_advice() -> str:
    """Return the part of an error message that says how to install llama.cpp."""
    return f"run `{packages.install_remedy('llama')}`"


def is_language_model(source: GgufSource) -> bool:
    """Return whether a GGUF is readable and has what every language model has. llama.cpp refuses other files too."""
    try:
        source.file.sizes()
        container = source.file.container
        container.required("tokenizer.ggml.model")
        token_count = len(container.required("tokenizer.ggml.tokens"))
        lengths = [len(container.optional(f"tokenizer.ggml.{key}", ())) for key in ("token_type", "scores")]
    except UserError:
        return False
    return not any(0 < length < token_count for length in lengths)
