"""Prints the path of a wheel of the extra `llama` for the tests, and builds it first if the cache has none.

The cache is $XDG_CACHE_HOME/dspark/wheels, by default below ~/.cache. This build is for CPUs and little optimised, so
it is not one to serve or to measure with. CMAKE_BUILD_PARALLEL_LEVEL limits its jobs.
"""

import hashlib
import os
import platform
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
TUNING = HERE / "llama.cmake"
X86_FEATURES = {"SSE42": "sse4_2", "AVX": "avx", "AVX2": "avx2", "BMI2": "bmi2", "FMA": "fma", "F16C": "f16c"}
SETTINGS = {
    "LLAVA_BUILD": "ON",
    "GGML_NATIVE": "OFF",
    "GGML_CCACHE": "OFF",
    "GGML_RPC": "ON",
    "GGML_RPC_RDMA": "OFF",
    "LLAMA_ALL_WARNINGS": "OFF",
    "CMAKE_C_FLAGS_RELEASE": "-DNDEBUG",
    "CMAKE_CXX_FLAGS_RELEASE": "-DNDEBUG",
}


def settings(cpu_flags: list[str]) -> dict[str, str]:
    """Return the CMake settings for a processor with `cpu_flags`.

    Each instruction set is named, so that the cache key covers everything that the wheel needs of a processor.
    """
    return SETTINGS | {f"GGML_{name}": "ON" if flag in cpu_flags else "OFF" for name, flag in X86_FEATURES.items()}


def key(requirement: str, cmake_settings: dict[str, str]) -> str:
    """Return the wheel's cache key, which covers the requirement, the platform and the CMake settings."""
    facts = (requirement, sys.version_info[:2], sys.platform, platform.machine(), platform.libc_ver(), cmake_settings)
    return hashlib.sha256(repr(facts).encode() + TUNING.read_bytes()).hexdigest()[:16]


def build(requirement: str, cmake_settings: dict[str, str], folder: Path) -> None:
    """Build the wheel into `folder`, which appears complete or not at all.

    pip's own cache is bypassed, because it does not take the CMake settings into account.
    """
    print(f"building {requirement} for {folder}, which takes some minutes without output", file=sys.stderr)
    cmake_definitions = cmake_settings | {"CMAKE_PROJECT_llama.cpp_INCLUDE": str(TUNING)}
    environment = {
        name: value for name, value in os.environ.items() if name not in ("CMAKE_ARGS", "CFLAGS", "CXXFLAGS")
    }
    environment["SKBUILD_CMAKE_ARGS"] = ";".join(f"-D{name}={value}" for name, value in cmake_definitions.items())
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as temporary_folder:
        wheel_folder = Path(temporary_folder, "made")
        command = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--no-deps", "--no-cache-dir"]
        command += ["--no-binary", requirement.partition("=")[0], "--wheel-dir", str(wheel_folder), requirement]
        if subprocess.run(command, env=environment, stdout=sys.stderr).returncode:
            sys.exit(f"the build of {requirement} failed")
        if not any(folder.glob("*.whl")):  # else another run was faster
            wheel_folder.replace(folder)


def main() -> None:
    project = tomllib.loads((HERE.parent / "pyproject.toml").read_text())["project"]
    (requirement,) = project["optional-dependencies"]["llama"]
    cpuinfo = Path("/proc/cpuinfo")
    cmake_settings = settings(cpuinfo.read_text().split() if cpuinfo.exists() else [])
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    folder = cache / "dspark" / "wheels" / key(requirement, cmake_settings)
    if not any(folder.glob("*.whl")):
        build(requirement, cmake_settings, folder)
    print(*folder.glob("*.whl"))


if __name__ == "__main__":
    main()
