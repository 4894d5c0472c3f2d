"""Which build of llama.cpp suits this machine, how to install it, and which one is there. Nothing here loads it."""

from __future__ import annotations

import importlib.util
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dspark.models.engines.llama_cpp import library
from dspark.process import packages

PACKAGE = "llama-cpp-python"
GUIDE = "docs/guides/mac-or-pc.md"
INDEX, MIRROR = "https://abetlen.github.io/llama-cpp-python/whl", "DSPARK_LLAMA_INDEX"
"""Where the binding's makers publish wheels, in a folder for each back end; and the variable that names a mirror."""
_CUDA_WHEELS = ((11, 8), (12, 1), (12, 2), (12, 3), (12, 4), (12, 5), (13, 0), (13, 2))
DRM = Path("/sys/class/drm")
DXG = Path("/dev/dxg")
"""The GPU under WSL 2. It names no maker, and Vulkan normally has only a software device there."""
_AMD = "0x1002"
_INTEL = "0x8086"
_NVIDIA = "0x10de"
_GPU_LIBRARIES = ("metal", "cuda", "hip", "vulkan", "sycl", "musa", "opencl", "cann")
_GPU_SWITCH = re.compile(rf"-D\s*GGML_({'|'.join(_GPU_LIBRARIES)})(:BOOL)?=\S*", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Backend:
    """switch: CMake's. compiler: of its kernels, which `toolkit` brings; `home` is its usual place off the PATH."""

    name: str
    switch: str = ""
    compiler: str = ""
    toolkit: str = ""
    home: str = ""

    def program(self) -> str | None:
        return shutil.which(self.compiler) or shutil.which(self.compiler, path=self.home)

    def can_build(self) -> bool:
        return not self.compiler or bool(self.program())


CPU = Backend("the CPU")
METAL = Backend("Metal", "GGML_METAL")
CUDA = Backend("CUDA", "GGML_CUDA", "nvcc", "the CUDA toolkit", "/usr/local/cuda/bin")
ROCM = Backend("ROCm", "GGML_HIP", "hipconfig", "ROCm", "/opt/rocm/bin")
VULKAN = Backend("Vulkan", "GGML_VULKAN", "glslc", "the Vulkan SDK")


def backend_here() -> Backend:
    """The maker's own where its toolkit is installed, else Vulkan, which drives every card."""
    if platform.system() == "Darwin":
        return METAL if platform.machine() == "arm64" else CPU
    if DXG.exists():
        return CUDA if _has_nvidia() else next((one for one in (ROCM, CUDA) if one.can_build()), CPU)
    if _has_nvidia():
        return VULKAN if VULKAN.can_build() and not CUDA.can_build() else CUDA
    if platform.system() == "Windows":  # its drivers for cards bring this program
        return VULKAN if shutil.which("vulkaninfo") else CPU
    makers = set()
    for vendor in DRM.glob("renderD*/device/vendor"):
        with suppress(OSError):
            makers.add(vendor.read_text("utf-8").strip())
    if _AMD in makers and ROCM.can_build():
        return ROCM
    return VULKAN if makers & {_AMD, _INTEL, _NVIDIA} else CPU


def second_choice(backend: Backend) -> Backend | None:
    """For the same GPU, after its maker's back end has failed."""
    return VULKAN if backend in (CUDA, ROCM) and not DXG.exists() else None


def _has_nvidia() -> bool:
    program = shutil.which("nvidia-smi")
    return program is not None and subprocess.run([program, "-L"], capture_output=True).returncode == 0


def is_missing() -> bool:
    """Whether an installation would help: it is neither there in its release, nor switched off."""
    return library.obstacle() is not None and os.environ.get(library.SWITCH) != "0"


def obstacle() -> str | None:
    """Why it cannot be used, with the remedy."""
    return f"{library.obstacle()}: {advice()}" if is_missing() else library.obstacle()


def rpc_obstacle() -> str | None:
    """Why no model can be spread over machines with it, with the remedy."""
    if (reason := obstacle()) or _has_backend("rpc"):
        return reason
    return f"this llama-cpp-python was built without GGML_RPC: build it again with `{command(backend_here())}`"


def built_for_gpus() -> bool:
    return _has_backend(*_GPU_LIBRARIES)


def _has_backend(*names: str) -> bool:
    """Told from the names of its libraries: to load them would cost every start on a CPU a second."""
    if library.obstacle() or (spec := importlib.util.find_spec("llama_cpp")) is None or spec.origin is None:
        return False
    folder = Path(os.environ.get("LLAMA_CPP_LIB_PATH") or Path(spec.origin).with_name("lib"))
    return any(any(folder.glob(f"*ggml-{name}.*")) for name in names)


def wheel_recipe(backend: Backend) -> list[str] | None:
    """The command that installs its makers' wheel. None where none fits, or the user's CMAKE_ARGS ask for a build."""
    rocm = "hip-radeon" if platform.system() == "Windows" else "rocm72"
    folder = _cuda_wheel() if backend is CUDA else {CPU: "cpu", METAL: "metal", VULKAN: "vulkan", ROCM: rocm}[backend]
    if folder is None or os.environ.get("CMAKE_ARGS"):
        return None
    index = f"{os.environ.get(MIRROR, INDEX).rstrip('/')}/{folder}"
    return _pip("--only-binary", PACKAGE, "--extra-index-url", index)


def _cuda_wheel() -> str | None:
    """The newest that the toolkit's libraries can run, or without a toolkit the driver."""
    asked = [nvcc, "--version"] if (nvcc := CUDA.program()) else ["nvidia-smi"]
    said = subprocess.run(asked, capture_output=True, text=True, errors="replace").stdout
    found = re.search(r"(?:release|CUDA Version:) (\d+)\.(\d+)", said)
    fitting = [one for one in _CUDA_WHEELS if found and one <= (int(found[1]), int(found[2]))]
    return "cu{}{}".format(*fitting[-1]) if fitting else None


def _pip(*options: str) -> list[str]:
    """pip would end with an error about the package of the embedded model, whose dependencies are left out."""
    again = ["--force-reinstall", "--no-deps"] * packages.has("llama_cpp")
    return packages.pip("install", *options, "--no-warn-conflicts", *again, f"{PACKAGE}=={library.PINNED}")


def recipe(backend: Backend, *, is_fallback: bool = False) -> tuple[dict[str, str], list[str]]:
    """Variables and command. pip's cache would hand out a build for another back end; images are not served.

    The user's CMAKE_ARGS come last, and so win. A fallback goes without their GPUs, which may be what has failed.
    """
    arguments = [f"-D{backend.switch}=ON"] * bool(backend.switch) + ["-DGGML_RPC=ON", "-DLLAVA_BUILD=OFF"]
    given = os.environ.get("CMAKE_ARGS", "")
    if is_fallback:
        given = _GPU_SWITCH.sub("", given)
        arguments += [f"-D{METAL.switch}=OFF"] * (platform.system() == "Darwin")  # it is on by default there
    variables: dict[str, str] = {}
    if backend is CUDA and not shutil.which(CUDA.compiler) and CUDA.can_build():
        variables["CUDACXX"] = f"{CUDA.home}/{CUDA.compiler}"
    if backend is ROCM:
        variables |= _hip_variables()
    variables = {name: os.environ.get(name, value) for name, value in variables.items()}
    variables = {"CMAKE_ARGS": " ".join([*arguments, given.strip()]).strip()} | variables
    return variables, _pip("--no-cache-dir")


def _hip_variables() -> dict[str, str]:
    """As llama.cpp's docs/build.md has them. Without them CMake finds ROCm's compiler only through the PATH."""
    if (program := ROCM.program()) is None:
        return {}
    folder, root = (
        subprocess.run([program, flag], capture_output=True, text=True).stdout.strip() for flag in ("-l", "-R")
    )
    return {"HIPCXX": f"{folder}/clang", "HIP_PATH": root} if root and Path(f"{folder}/clang").is_file() else {}


def command(backend: Backend, *, is_fallback: bool = False) -> str:
    variables, words = recipe(backend, is_fallback=is_fallback)
    return " ".join([*(f"{name}={shlex.quote(value)}" for name, value in variables.items()), shlex.join(words)])


def advice() -> str:
    backend = backend_here()
    first = "" if backend.can_build() else f"install {backend.toolkit} ({GUIDE}), then "
    setup = packages.as_typed([sys.executable, "-P", "-m", "dspark.app.llama_setup"])
    return f"run `{setup}`, which tries ready wheels, or {first}build it for {backend.name} with `{command(backend)}`"
