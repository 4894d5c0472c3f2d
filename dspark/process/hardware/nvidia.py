"""Lists this host's NVIDIA GPUs through nvidia-smi, without importing torch."""

import os
import re
import shutil
import subprocess
from typing import Any

VISIBLE = "CUDA_VISIBLE_DEVICES"
CudaVersion = tuple[int, int]
TIMEOUT_S = 60.0
"""The longest wait for nvidia-smi. It takes seconds to wake several GPUs, and hangs on a failed GPU."""


def list_gpus() -> list[dict[str, Any]]:
    """Return the `index`, the `uuid`, and the `total` and `free` bytes of VRAM of each GPU.

    Both sizes are None for a GPU that shares the host's memory, as on a DGX Spark.
    """
    report = _run_smi("--query-gpu=index,uuid,memory.total,memory.free", "--format=csv,noheader,nounits")
    rows = [line.split(", ") for line in report.stdout.splitlines()] if report else []
    return [
        {"index": row[0], "uuid": row[1], "total": _mib_to_bytes(row[2]), "free": _mib_to_bytes(row[3])}
        for row in rows
        if len(row) == 4 and row[0].isdecimal()
    ]


def _mib_to_bytes(mebibytes: str) -> int | None:
    return int(mebibytes) << 20 if mebibytes.isdecimal() else None


def names_in(setting: str) -> list[str]:
    """Split a value of CUDA_VISIBLE_DEVICES into its indices or UUIDs."""
    return setting.replace(",", " ").split()


def visible() -> list[str]:
    """Return the indices or UUIDs of the GPUs that this process may use, in CUDA's order."""
    return names_in(os.environ[VISIBLE]) if VISIBLE in os.environ else [card["index"] for card in list_gpus()]


def has_visible_gpu() -> bool:
    """Return whether this host has an NVIDIA GPU that CUDA_VISIBLE_DEVICES does not hide."""
    return visible() not in ([], ["-1"]) and bool(list_gpus())


def has_driver() -> bool:
    """Return whether NVIDIA's driver is installed and finds a GPU."""
    report = _run_smi("-L")
    return report is not None and report.returncode == 0


def driver_cuda_version() -> CudaVersion | None:
    """Return the newest version of CUDA that the driver supports, or None without a driver."""
    report = _run_smi()
    banner = report.stdout if report else ""
    match = re.search(r"CUDA (?:UMD )?Version *: *(\d+)\.(\d+)", banner)  # drivers from 610 on add "UMD"
    return (int(match[1]), int(match[2])) if match else None


def _run_smi(*arguments: str) -> subprocess.CompletedProcess[str] | None:
    """Run nvidia-smi, or return None if it is missing, hangs or cannot be started.

    An image that was saved from a container with a GPU can have an empty file in its place.
    """
    program = shutil.which("nvidia-smi")
    if program is None:
        return None
    try:
        return subprocess.run(
            [program, *arguments], capture_output=True, text=True, errors="replace", timeout=TIMEOUT_S
        )
    except OSError, subprocess.TimeoutExpired:
        return None
