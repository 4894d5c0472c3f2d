"""Sets a process's threads and allocator, so that the server and its drafter's process can share the CPU cores.

The verifier and its local worker take turns. Both may use every core, but neither may spin while it waits: two spinning
OpenMP teams on two cores make each forward pass many times slower. So each process starts with passive waits, and one
thread for each performance core. It also raises glibc's mmap threshold, because glibc otherwise unmaps and refaults
large temporary buffers in every operation.

`prepare` must run before torch is imported: the OpenMP runtime reads its environment when it is loaded.
"""

import os
import platform
import sys
from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from dspark import system
from dspark.app.serving import host_share
from dspark.native import step_library
from dspark.process.hardware import topology

# The parameters of glibc's `mallopt`.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_MALLOC_THRESHOLD_BYTES = 1 << 30
_OLD_GLIBC_THRESHOLD_BYTES = 32 << 20
"""glibc up to 2.34 refuses a larger mmap threshold."""
# A forward pass has hundreds of short parallel regions, and waking the threads for each would cost a quarter of the
# pass. So idle threads spin for about 50 microseconds, and only then sleep.
PASSIVE_WAIT_VARIABLES = {"OMP_WAIT_POLICY": "PASSIVE", "GOMP_SPINCOUNT": "20000", "KMP_BLOCKTIME": "0"}


class CorePlacement(Struct, frozen=True):
    """The number of OpenMP threads of a process, and the CPUs that it may run on."""

    threads: int
    cores: tuple[int, ...]
    is_default: bool = False
    """Whether `threads` is dspark's default. Large batches may then use the efficiency cores too."""

    def environment(self) -> dict[str, str]:
        """Return the environment variables that apply this placement."""
        return {**PASSIVE_WAIT_VARIABLES, "OMP_NUM_THREADS": str(self.threads), "MKL_NUM_THREADS": str(self.threads)}


_prepared_placement: CorePlacement | None = None
"""The placement of this process. After `prepare`, OMP_NUM_THREADS no longer shows whether the user has set it."""


def choose(threads: int | None = None, environment: Mapping[str, str] = os.environ) -> CorePlacement:
    """Choose the number of threads: `threads`, else the user's OMP_NUM_THREADS, else `topology.default_threads`.

    The replicas of a cluster that share this host divide that default among them.
    """
    omp_num_threads = environment.get("OMP_NUM_THREADS", "")
    requested_threads = threads or (int(omp_num_threads) if omp_num_threads.isdigit() else 0)
    if not requested_threads and (replica_count := host_share.count_replicas(environment)) > 1:
        requested_threads = max(1, topology.default_threads() // replica_count)
    return CorePlacement(
        requested_threads or topology.default_threads(), tuple(system.allowed_cpus()), is_default=not requested_threads
    )


def prepare(placement: CorePlacement) -> None:
    """Set up this process. Must be called before torch is imported."""
    global _prepared_placement
    if "torch" in sys.modules:
        raise RuntimeError("cores.prepare() was called after torch was imported: OpenMP is set up by then")
    os.environ.update(placement.environment())
    _prepared_placement = placement
    raise_malloc_thresholds()


def may_use_efficiency_cores() -> bool:
    """Return whether this process was prepared without a requested number of threads."""
    return _prepared_placement is not None and _prepared_placement.is_default


def raise_malloc_thresholds(environment: Mapping[str, str] = os.environ) -> None:
    """Let glibc keep freed buffers up to 1 GiB instead of unmapping them, unless the user has tuned that."""
    is_tuned = any(name.startswith(("MALLOC_MMAP_", "MALLOC_TRIM_", "MALLOC_TOP_")) for name in environment)
    if is_tuned or "glibc.malloc." in environment.get("GLIBC_TUNABLES", "") or platform.libc_ver()[0] != "glibc":
        return
    libc = system.c_library()
    assert libc is not None
    # The trim threshold alone would do harm: setting it stops the mmap threshold from growing by itself.
    if any(libc.mallopt(_M_MMAP_THRESHOLD, size) for size in (_MALLOC_THRESHOLD_BYTES, _OLD_GLIBC_THRESHOLD_BYTES)):
        libc.mallopt(_M_TRIM_THRESHOLD, _MALLOC_THRESHOLD_BYTES)


def cpu_flags() -> frozenset[str]:
    """Return the first CPU's feature flags as Linux names them, or none on another system."""
    return frozenset(_read_cpu_info("flags", "Features").split())


def cpu_name() -> str:
    """Return the first CPU's model name, or else its architecture."""
    return _read_cpu_info("model name") or system.processor_name() or platform.machine()


def _read_cpu_info(*keys: str) -> str:
    info = Path("/proc/cpuinfo")
    lines = info.read_text("utf-8", errors="replace").splitlines() if info.is_file() else []
    return next((line.partition(":")[2].strip() for line in lines if line.startswith(keys)), "")


def fast_bf16() -> bool:
    """Return whether this CPU multiplies bf16 natively. Elsewhere bf16 is emulated, and fp32 is faster."""
    return bool(cpu_flags() & {"avx512_bf16", "amx_bf16", "bf16"})


def choose_dtype(name: str, device: str, engine: str = "auto") -> str:
    """Resolve the dtype `auto`: bf16 on CUDA, and "packed" on a CPU, which keeps the weights in their stored format.

    "packed" needs dspark's compiled kernels. Without them, or on torch, a CPU uses bf16 if it is native, and else fp32.
    """
    if name != "auto":
        return name
    if device == "cpu" and engine != "torch" and step_library.library() is not None:
        return "packed"
    return "bf16" if device.startswith("cuda") or fast_bf16() else "fp32"
