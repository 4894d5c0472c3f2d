"""Lists this host's NVIDIA GPUs through nvidia-smi, without importing torch."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from typing import Any

VISIBLE = "CUDA_VISIBLE_DEVICES"
CudaVersion = tuple[int, int]


def list_gpus() -> list[dict[str, Any]]:
    """Return the `index`, the `uuid`, and the `total` and `free` bytes of VRAM of each GPU.

    Both sizes are None for a GPU that shares the host's memory, as on a DGX Spark.
    """
    if not shutil.which("nvidia-smi"):
        return []
    query = ["nvidia-smi", "--query-gpu=index,uuid,memory.total,memory.free", "--format=csv,noheader,nounits"]
    rows = [line.split(", ") for line in subprocess.run(query, capture_output=True, text=True).stdout.splitlines()]
    return [
        {"index": row[0], "uuid": row[1], "total": _bytes(row[2]), "free": _bytes(row[3])}
        for row in rows
        if len(row) == 4 and row[0].isdecimal()
    ]


def _bytes(mebibytes: str) -> int | None:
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


def driver_cuda_version() -> CudaVersion | None:
    """Return the newest version of CUDA that the driver supports, or None without a driver."""
    if not shutil.which("nvidia-smi"):
        return None
    banner = subprocess.run(["nvidia-smi"], capture_output=True, text=True, errors="replace").stdout
    match = re.search(r"CUDA (?:UMD )?Version *: *(\d+)\.(\d+)", banner)  # drivers from 610 on add "UMD"
    return (int(match[1]), int(match[2])) if match else None
