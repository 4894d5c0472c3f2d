"""Provides the CUDA runtime and cuBLAS to the official CUDA wheels, on a machine that has only NVIDIA's driver.

The wheels link to those libraries without including them. `dspark install` puts NVIDIA's Python packages of them
beside the binding. The system's loader does not search there, but it reuses a library that is already loaded.
"""

import ctypes
from pathlib import Path

SUBFOLDER = "cuda-runtime"
"""The folder of NVIDIA's packages. It is not on `sys.path`, where it would hide the versions that torch needs."""
_LIBRARIES = ("cudart", "cublasLt", "cublas")
"""The libraries' names, each after those that it depends on."""


def requirements(cuda_major: int) -> tuple[str, ...]:
    """Return NVIDIA's packages for one major version of CUDA. Before 13, that version was part of their names."""
    suffix = f"=={cuda_major}.*" if cuda_major >= 13 else f"-cu{cuda_major}"
    return f"nvidia-cuda-runtime{suffix}", f"nvidia-cublas{suffix}"


def preload(addon_folder: Path) -> None:
    """Load the libraries that were installed with the binding in `addon_folder`, if there are any. Raises OSError."""
    for name in _LIBRARIES:
        for pattern in (f"lib{name}.so.*", f"{name}64_*.dll"):
            for file in (addon_folder / SUBFOLDER).rglob(pattern):
                ctypes.CDLL(str(file))
