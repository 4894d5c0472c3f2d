"""Lists a machine's GPUs and drivers for `dspark bench report --device`.

Each public function runs as a `DoctorCheck`: in a child process, with a time limit. Even a query to a broken driver
can crash or hang.
"""

import platform
import re
import shutil
import subprocess
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from dspark.app.doctor.checks import CannotCheckError, DoctorOutcome, DoctorVerdict
from dspark.errors import UserError
from dspark.process.installation import packages

_TOOL_TIMEOUT_S = 15.0
_ROCM_VERSION_FILE = Path("/opt/rocm/.info/version")
_LLAMA_BACKENDS = {"cuda": ("CUDA",), "metal": ("MTL", "Metal"), "rocm": ("ROCm", "HIP"), "vulkan": ("Vulkan",)}
"""llama.cpp's names for the backend of each value of `--device`."""


def list_drivers() -> DoctorOutcome:
    """List the GPUs and drivers that the vendors' tools know. No serial number or UUID is read."""
    rows = [["macOS", platform.mac_ver()[0]]] if platform.system() == "Darwin" else []
    cards = _run_tool("nvidia-smi", "--query-gpu=name,memory.total,driver_version", "--format=csv,noheader")
    for index, line in enumerate(cards.splitlines()):
        card, _, driver = line.rpartition(", ")
        rows.append([f"nvidia-smi, GPU {index}", f"{card}, driver {driver}"])
    with suppress(OSError):
        rows.append(["ROCm", _ROCM_VERSION_FILE.read_text("utf-8").strip()])
    _header, *vulkan_sections = re.split(r"(?m)^GPU\d+:", _run_tool("vulkaninfo", "--summary"))
    for index, section in enumerate(vulkan_sections):
        values = re.findall(r"(?m)^\s*(?:deviceName|driverName|driverInfo|apiVersion)\s*= (.+)$", section)
        rows.append([f"vulkaninfo, GPU {index}", ", ".join(values)])
    return _passed_with_table(rows or [["driver", "unknown, since neither nvidia-smi, ROCm nor vulkaninfo names one"]])


def list_torch_gpus(device: str) -> DoctorOutcome:
    """List torch's CUDA devices. This passes only if torch can use `device`."""
    from dspark.process.hardware.device_health import check_device

    try:
        check_device(device)
    except UserError as error:
        reason = f"torch cannot use {device}" if packages.has("torch") else "torch is not installed"
        remedy = "check the driver with `nvidia-smi`, and run `dspark install torch`"
        return DoctorOutcome(DoctorVerdict.NOT_CHECKED, f"{reason}: {remedy}", details=str(error))
    import torch

    rows = [["torch", f"{torch.__version__}, for CUDA {torch.version.cuda or 'none'}"]]
    for package in ("triton", "vllm"):
        with suppress(metadata.PackageNotFoundError):
            rows.append([package, metadata.version(package)])
    for index in range(torch.cuda.device_count()):
        card = torch.cuda.get_device_properties(index)
        memory = f"{card.total_memory / 2**30:.0f} GiB"
        rows.append([f"torch, cuda:{index}", f"{card.name}, {memory}, compute capability {card.major}.{card.minor}"])
    return _passed_with_table(rows)


def list_llama_gpus(backend: str, index: int) -> DoctorOutcome:
    """List llama.cpp's GPUs. This passes only if GPU `index` is of `backend`, which may be `auto`."""
    from dspark.app.serving.unused_gpu import explain_missing_gpu
    from dspark.models.engines.llama_cpp import library, llama_install

    if obstacle := library.obstacle():
        raise CannotCheckError(f"{obstacle}: run `dspark install llama`" if llama_install.is_missing() else obstacle)
    gpus = library.gpus()
    rows = [["llama.cpp", library.version()]]
    for gpu in gpus:
        rows.append([f"llama.cpp, {gpu.name}", f"{gpu.description}, {gpu.total / 2**30:.0f} GiB"])
    if not gpus:
        reason = f"llama.cpp finds no GPU: {explain_missing_gpu()}"
    elif index >= len(gpus):
        reason = f"llama.cpp has no GPU {index}: its last one has the number {len(gpus) - 1}"
    elif backend != "auto" and gpus[index].backend not in _LLAMA_BACKENDS[backend]:
        remedy = f"give --device auto, or run `dspark install llama --backend {backend}`"
        reason = f"this llama.cpp computes with {gpus[index].backend}: {remedy}"
    else:
        return _passed_with_table(rows)
    return DoctorOutcome(DoctorVerdict.NOT_CHECKED, reason, table=[["", "this machine"], *rows])


def _passed_with_table(rows: list[list[str]]) -> DoctorOutcome:
    summary = "; ".join(f"{name}: {value}" for name, value in rows)
    return DoctorOutcome(DoctorVerdict.PASSED, summary, table=[["", "this machine"], *rows])


def _run_tool(name: str, *arguments: str) -> str:
    """Return a program's output, or nothing if it is missing, fails or hangs."""
    if program := shutil.which(name):
        with suppress(OSError, subprocess.SubprocessError):
            return subprocess.check_output([program, *arguments], text=True, errors="replace", timeout=_TOOL_TIMEOUT_S)
    return ""
