"""Binds the backend API of ggml, llama.cpp's tensor library: local devices, RPC servers' devices, and CPU threads.

llama-cpp-python does not wrap these functions, so `bind` looks each up by name, with its result and argument types.
"""

import ctypes
import weakref
from collections.abc import Sequence
from ctypes import POINTER, c_bool, c_char_p, c_int, c_size_t, c_uint32, c_void_p
from typing import Any

from dspark.models.config import ModelConfigError
from dspark.models.engines.device import RPC, EngineDevice
from dspark.models.engines.llama_cpp.library.binding import bind, bind_short_call, remote_devices
from dspark.models.engines.llama_cpp.rpc import servers

_DEVICE_KINDS = ("cpu", "gpu", "igpu", "accel", "meta")
"""The values of `ggml_backend_dev_type`, in order."""


def devices() -> list[EngineDevice]:
    """Return all devices that this build can compute on. Raises ModelConfigError."""
    all_devices = []
    for index in range(bind("ggml_backend_dev_count", c_size_t)()):
        handle = bind("ggml_backend_dev_get", c_void_p, c_size_t)(index)
        kind = _DEVICE_KINDS[bind("ggml_backend_dev_type", c_int, c_void_p)(handle)]
        name = _read_string("ggml_backend_dev_name", handle)
        description = _read_string("ggml_backend_dev_description", handle)
        backend = _read_string("ggml_backend_reg_name", _backend_of(handle))
        all_devices.append(EngineDevice(name, description, kind, *query_memory(handle), backend))
    return all_devices


def query_memory(device: int) -> tuple[int, int]:
    """Return the free and the total bytes of the device with this handle."""
    free = c_size_t()
    total = c_size_t()
    bind("ggml_backend_dev_memory", None, c_void_p, POINTER(c_size_t), POINTER(c_size_t))(device, free, total)
    return free.value, total.value


def gpus() -> list[EngineDevice]:
    """Return the GPUs that take layers. As in llama.cpp, integrated GPUs count only without a discrete GPU."""
    all_devices = devices()
    discrete_gpus = [device for device in all_devices if device.kind == "gpu"]
    return discrete_gpus or [device for device in all_devices if device.kind == "igpu"]


def _read_string(function: str, handle: int) -> str:
    text: bytes = bind(function, c_char_p, c_void_p)(handle)
    return text.decode(errors="replace").strip()


def _backend_of(device: int) -> int:
    return int(bind("ggml_backend_dev_backend_reg", c_void_p, c_void_p)(device))


def _bind_rpc(name: str, result_type: Any, *argument_types: Any) -> Any:
    """Return a C function of the RPC back end. Raises ModelConfigError if that back end is missing."""
    backend = bind("ggml_backend_reg_by_name", c_void_p, c_char_p)(b"RPC")
    if not backend:
        raise ModelConfigError("llama.cpp does not load its RPC back end: install it again")
    address = bind("ggml_backend_reg_get_proc_address", c_void_p, c_void_p, c_char_p)(backend, name.encode())
    return ctypes.CFUNCTYPE(result_type, *argument_types)(address)


def open_device(device: EngineDevice) -> int | None:
    """Return ggml's handle of a device. For a remote device, register its server first. Raises ModelConfigError."""
    if device.backend != RPC:
        handle: int | None = bind("ggml_backend_dev_by_name", c_void_p, c_char_p)(device.name.encode())
        return handle
    proxy = servers.get_proxy(device.description)
    names = [remote.name for remote in proxy.devices]
    if device.name not in names:
        raise ModelConfigError(f"{proxy.title} has other devices than at the start: start this server again")
    server = _bind_rpc("ggml_backend_rpc_add_server", c_void_p, c_char_p)(proxy.endpoint.encode())
    if not server:
        raise ModelConfigError(f"llama.cpp does not reach {proxy.title} through {proxy.endpoint}")
    handle = int(bind("ggml_backend_reg_dev_get", c_void_p, c_void_p, c_size_t)(server, names.index(device.name)))
    remote_devices.add(handle)
    bind_short_call.cache_clear()  # from now on, calls that may wait for the server must release the GIL
    return handle


def serve_rpc(endpoint: str, served_devices: Sequence[EngineDevice], threads: int) -> None:
    """Run llama.cpp's RPC server, without its tensor cache. This returns only if the server cannot listen."""
    start_server = _bind_rpc("ggml_backend_rpc_start_server", None, c_char_p, c_char_p, c_size_t, c_size_t, c_void_p)
    handles = (c_void_p * len(served_devices))(*map(open_device, served_devices))
    start_server(endpoint.encode(), None, threads, len(handles), handles)


class _ThreadPoolParams(ctypes.Structure):
    """The C structure `ggml_threadpool_params`."""

    _fields_ = (
        ("cpumask", c_bool * 512),
        ("n_threads", c_int),
        ("prio", c_int),
        ("poll", c_uint32),
        ("strict_cpu", c_bool),
        ("paused", c_bool),
    )


def create_thread_pool(owner: object, threads: int) -> int:
    """Create a ggml thread pool that is freed together with `owner`, and return its handle.

    Its threads sleep between forward passes and do not poll, because a worker may need their cores.
    """
    cpu_backend = _backend_of(bind("ggml_backend_dev_by_type", c_void_p, c_int)(_DEVICE_KINDS.index("cpu")))
    get_proc_address = bind("ggml_backend_reg_get_proc_address", c_void_p, c_void_p, c_char_p)
    new_thread_pool = ctypes.CFUNCTYPE(c_void_p, POINTER(_ThreadPoolParams))(
        get_proc_address(cpu_backend, b"ggml_threadpool_new")
    )
    thread_pool = int(new_thread_pool(_ThreadPoolParams(n_threads=threads, poll=0)))
    free_thread_pool = ctypes.CFUNCTYPE(None, c_void_p)(get_proc_address(cpu_backend, b"ggml_threadpool_free"))
    weakref.finalize(owner, free_thread_pool, thread_pool)
    return thread_pool
