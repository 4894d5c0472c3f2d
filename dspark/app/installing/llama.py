"""Installs llama.cpp: it tries the wheels and the builds that suit this machine, and keeps the first that works.

The check runs a tiny quantised MoE model. It compares llama.cpp's logits and hidden states on the CPU with dspark's own
CPU kernels, and its GPU with its CPU. The *binding* is llama-cpp-python, whose wheels contain llama.cpp. Each attempt
installs into a *stage*, a temporary folder that replaces the installed copy only if the check passes.

For NVIDIA, the newest wheel that the driver supports is tried first, then a wheel for CUDA 12, which older GPUs need.
Without a GPU, or with `--backend cpu`, the CPU's wheel is tried before a build.
"""

import os
import platform
import re
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from dspark.app.installing import staging
from dspark.app.installing.staging import AttemptFailedError, StagedAddon, say
from dspark.errors import UserError
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.models.engines.llama_cpp.library import cuda_runtime
from dspark.models.engines.llama_cpp.llama_install import CPU, CUDA, GUIDE, METAL, ROCM, VULKAN, LlamaBuildBackend
from dspark.process.hardware import nvidia
from dspark.process.installation import packages

BACKENDS = {"cpu": CPU, "cuda": CUDA, "metal": METAL, "rocm": ROCM, "vulkan": VULKAN}
PACKAGE = "llama-cpp-python"
REQUIREMENT = f"{PACKAGE}=={library.PINNED}"
DEPENDENCY = "diskcache>=5.6.1"
"""The binding's only dependency that dspark lacks. Installing the others would shadow the environment's packages."""
INDEX = "https://abetlen.github.io/llama-cpp-python/whl"
"""The index of the binding's official wheels, which has a folder for each backend."""
MIRROR_VARIABLE = "DSPARK_LLAMA_INDEX"
"""The environment variable that names a mirror of `INDEX`."""
_CUDA_WHEELS = ((11, 8), (12, 1), (12, 2), (12, 3), (12, 4), (12, 5), (13, 0), (13, 2))
"""The CUDA versions for which `INDEX` has wheels."""
_GPU_SWITCH = re.compile(rf"-D\s*GGML_({'|'.join(llama_install.GPU_LIBRARIES)})(:BOOL)?=\S*", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class LlamaWheel:
    """An official wheel, in the folder `index_folder` of `INDEX`. `runtime` lists the NVIDIA packages that it needs."""

    backend: LlamaBuildBackend
    index_folder: str
    runtime: tuple[str, ...] = ()

    def install(self, stage: StagedAddon) -> None:
        """Download the wheel. Raises AttemptFailedError."""
        say(f"downloading llama.cpp's prebuilt wheel for {self.backend.name} ({self.index_folder})")
        index = f"{(os.environ.get(MIRROR_VARIABLE) or INDEX).rstrip('/')}/{self.index_folder}"
        try:
            stage.install("--no-deps", "--only-binary", PACKAGE, REQUIREMENT, index=index)
        except AttemptFailedError:
            raise AttemptFailedError(f"no wheel came ({MIRROR_VARIABLE} names a mirror of the wheels)") from None
        if self.backend is ROCM:
            remedy = packages.install_remedy("llama", "--build")
            say(f"this wheel is slow on the CPU: for a model that does not fit into the VRAM, run `{remedy}`")
        if self.runtime:
            say("downloading NVIDIA's CUDA runtime and cuBLAS, which the driver does not include (about 500 MB)")
            stage.install(*self.runtime, subfolder=cuda_runtime.SUBFOLDER)


@dataclass(frozen=True, slots=True)
class LlamaSourceBuild:
    """A build from source. `user_arguments` are CMake options, which come after dspark's and so take precedence."""

    backend: LlamaBuildBackend
    user_arguments: str = ""

    def install(self, stage: StagedAddon) -> None:
        """Compile the binding. Raises AttemptFailedError."""
        if not self.backend.can_build():
            raise AttemptFailedError(f"compiling it for {self.backend.name} needs {self.backend.toolkit}")
        variables = self.variables()
        say(f"compiling llama.cpp for {self.backend.name}, which needs a C++ compiler and takes 5 to 30 minutes")
        say(f"CMake gets {variables['CMAKE_ARGS']}")
        # The installer's cache may hold a build for another backend.
        stage.install("--no-deps", "--no-cache-dir", "--no-binary", PACKAGE, REQUIREMENT, variables=variables)

    def variables(self) -> dict[str, str]:
        arguments = [f"-D{self.backend.switch}=ON"] if self.backend.switch else []
        arguments += ["-DGGML_RPC=ON", "-DLLAVA_BUILD=ON"]  # the second builds libmtmd, the encoder of images
        compilers = _hip_variables() if self.backend is ROCM else {}
        if self.backend is CUDA and not shutil.which(CUDA.compiler) and (nvcc := CUDA.find_compiler()):
            compilers["CUDACXX"] = nvcc
        compilers = {name: os.environ.get(name, value) for name, value in compilers.items()}
        return {"CMAKE_ARGS": " ".join([*arguments, self.user_arguments]).strip(), **compilers}


def _hip_variables() -> dict[str, str]:
    """Return the variables for a ROCm build, as llama.cpp's docs/build.md gives them.

    Without them, CMake finds ROCm's compiler only through the PATH.
    """
    if (program := ROCM.find_compiler()) is None:
        return {}
    compiler_folder, hip_root = (
        subprocess.run([program, flag], capture_output=True, text=True).stdout.strip() for flag in ("-l", "-R")
    )
    if not (hip_root and Path(f"{compiler_folder}/clang").is_file()):
        return {}
    return {"HIPCXX": f"{compiler_folder}/clang", "HIP_PATH": hip_root}


def install(
    backend_name: str | None = None,
    *,
    build: bool = False,
    check: bool = True,
    cuda_version: nvidia.CudaVersion | None = None,
) -> None:
    """Do what `dspark install llama` asks for. Without options, a llama.cpp that works is kept. Raises UserError.

    `build` compiles instead of taking a wheel. `check` tests the result before it is kept. `cuda_version` is the newest
    CUDA to use, by default the driver's.
    """
    if os.environ.get(library.SWITCH) == "0":
        raise UserError(f"{library.SWITCH}=0 switches llama.cpp off: unset it first")
    if library.FOLDER_VARIABLE in os.environ:
        say(f"warning: while {library.FOLDER_VARIABLE} is set, its libraries are used instead of the installed ones")
    backends = [BACKENDS[backend_name]] if backend_name else gpu_backends() or [CPU]
    on_gpu = backends != [CPU]
    has_options = backend_name or build or cuda_version or os.environ.get("CMAKE_ARGS")
    if not has_options and not llama_install.is_missing() and staging.is_working("llama", on_gpu=on_gpu):
        return
    if not install_first_working(plan_attempts(backends, build=build, cuda_version=cuda_version), check=check):
        without_gpu = f", or go without the GPU: `{packages.install_remedy('llama', '--backend', 'cpu')}`"
        raise UserError(
            f"llama.cpp could not be installed: see {GUIDE} for what it needs{without_gpu if on_gpu else ''}"
        )


def gpu_backends() -> list[LlamaBuildBackend]:
    """Return the backends that could use this machine's GPU, the best first."""
    best_backend = llama_install.detect_backend()
    candidates = (best_backend, llama_install.fallback_backend(best_backend))
    return [backend for backend in candidates if backend and backend is not CPU]


def plan_attempts(
    backends: Sequence[LlamaBuildBackend], *, build: bool = False, cuda_version: nvidia.CudaVersion | None = None
) -> list[LlamaWheel | LlamaSourceBuild]:
    """Return the attempts in their order: for each backend, first its wheels and then a build from source.

    `build` leaves out the wheels, and so does CMAKE_ARGS. Only the first build gets the GPU switches in that variable,
    because they may be why it fails. `cuda_version` is the newest CUDA to use, by default the driver's.
    """
    user_arguments = os.environ.get("CMAKE_ARGS", "").strip()
    without_gpu_switches = _GPU_SWITCH.sub("", user_arguments).strip()
    allows_wheels = not build and not user_arguments
    attempts: list[LlamaWheel | LlamaSourceBuild] = []
    for backend in backends:
        if allows_wheels:
            attempts += _wheels(backend, cuda_version)
        if backend is CPU and METAL in backends:
            continue  # the binding forces Metal on, so this build would repeat the one that has failed
        attempts.append(LlamaSourceBuild(backend, user_arguments))
        if backend is CPU and user_arguments != without_gpu_switches:
            attempts.append(LlamaSourceBuild(CPU, without_gpu_switches))
        if backend.can_build():
            user_arguments = without_gpu_switches
    return attempts


def _wheels(backend: LlamaBuildBackend, cuda_version: nvidia.CudaVersion | None) -> list[LlamaWheel]:
    """Return the official wheels to try. CUDA 13 has dropped older GPUs, so a wheel for CUDA 12 follows it."""
    if backend is not CUDA:
        rocm_folder = "hip-radeon" if platform.system() == "Windows" else "rocm72"
        return [LlamaWheel(backend, {CPU: "cpu", METAL: "metal", VULKAN: "vulkan", ROCM: rocm_folder}[backend])]
    max_version = cuda_version or nvidia.driver_cuda_version()
    if max_version is None:
        say("nvidia-smi names no version of CUDA, so no wheel can be chosen for it: --cuda-version names one")
        return []
    newest_minor = {major: minor for major, minor in _CUDA_WHEELS if (major, minor) <= max_version}
    majors: list[int] = [major for major in (13, 12) if major in newest_minor] or list(newest_minor)
    return [LlamaWheel(CUDA, f"cu{major}{newest_minor[major]}", cuda_runtime.requirements(major)) for major in majors]


def install_first_working(attempts: Sequence[LlamaWheel | LlamaSourceBuild], *, check: bool = True) -> bool:
    """Make the attempts in order until one succeeds, and return whether any did."""
    for attempt in attempts:
        try:
            with staging.staged("llama") as stage:
                stage.install("--quiet", DEPENDENCY)  # first, so that its failure cannot waste a long build
                attempt.install(stage)
                if check:
                    staging.check("llama", stage.root, on_gpu=attempt.backend is not CPU)
        except AttemptFailedError as error:
            say(f"that did not work: {error}")
        else:
            return True
    return False
