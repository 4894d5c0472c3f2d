"""A mock of CUDA for machines without a GPU: tensors hold CPU data and claim a GPU.

    python -m tests.lab.fake_cuda serve --device cuda ...   # any dspark command, with its child processes
    with FakeCuda() as gpu: ...; print(gpu.counts, gpu.peak)  # this thread, and those that start meanwhile

Like CUDA it refuses mixed devices, `.numpy()`, a generator of the host and products of integers. A non-blocking
download arrives only at the next wait, and the source of a non-blocking upload must stay as it is until then.

A *launch* is one call from Python that computes on the device; on a card some of them are several kernels. Memory is
that of the tensors, without an allocator's slack or a kernel's workspace. There is one stream, `fake_nccl` for
NCCL, and the arithmetic is the CPU's.

It uses plain torch operators, unless `TRITON_INTERPRET=1` lets Triton interpret the kernels. In tests,
`FakeCuda(is_integrated=True)` claims to share the host's RAM, as a DGX Spark does.
"""

import json
import os
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from copy import copy
from dataclasses import asdict, dataclass
from types import SimpleNamespace
from typing import Any, Literal
from unittest import mock

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode  # where torch's manual, "Extending torch", has it

from dspark.drafters import gpu_operators
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.paged_attention import PagedAttention, PagedOperators
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.process.children import link
from tests.lab.fake_graphs import graph_functions
from tests.lab.fake_nccl import FakeNccl

CPU = torch.device("cpu")
NAME = "stand-in for CUDA"
REPORT = "fake cuda: "
"""Starts the line of JSON with which each process of a command ends."""
EQUAL_BITS_VARIABLE = "FAKE_CUDA_EQUAL_BITS"
"""The environment variable that replaces the plain operators with `EqualBitsReference`."""
COMMAND_VRAM_BYTES = 16 << 30
"""The VRAM that a command sees. A KV cache may reserve nearly all of it, which the host must be able to grant."""
Effect = Literal["view", "allocation", "launch", "upload", "download"]

_READS = {"item", "tolist", "equal", "allclose", "__float__", "__int__", "__bool__", "__index__", "__contains__"}
_SIZED_BY_DATA = {"nonzero", "argwhere", "masked_select", "unique", "unique_consecutive", "bincount"}
_FROM_HOST = {"tensor", "as_tensor", "asarray", "new_tensor"}
_PRODUCTS = {"matmul", "__matmul__", "mm", "bmm", "mv", "dot", "addmm", "linear"}
_IN_PLACE = {f"__i{name}__" for name in ("add", "sub", "mul", "div", "mod", "and", "or", "xor", "lshift", "rshift")}
_OF_LAYOUT = {"device", "is_cuda", "is_cpu", "get_device", "is_pinned"}


@dataclass(slots=True)
class Counts:
    """The operations that the mock has seen.

    `blocking` counts how often the host waited for the device. That is every copy except a non-blocking one from or to
    pinned memory, every `synchronize`, and every result whose size depends on data.
    """

    launches: int = 0
    blocking: int = 0
    uploads: int = 0
    downloads: int = 0
    bytes_up: int = 0
    bytes_down: int = 0
    pinned_allocations: int = 0


@dataclass(slots=True)
class Call:
    """A call that touched the device. Under `FakeCuda.unseen`, `function(*args, **kwargs)` computes it again."""

    name: str
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    result: Any = None
    effect: Effect = "view"
    blocking: bool = False


def tensors_in(value: object) -> list[Tensor]:
    """The tensors in arguments or a result, in their order."""
    if isinstance(value, Tensor):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        return [t for part in value if not isinstance(part, int | float) for t in tensors_in(part)]
    return []


def _device_of(tensor: Tensor) -> torch.device:
    return getattr(tensor.untyped_storage(), "fake_device", tensor.device)  # views share it


def _pinned(tensor: Tensor) -> bool:
    return hasattr(tensor.untyped_storage(), "fake_pinned")


def _fresh(result: object, given: Sequence[Tensor]) -> list[Tensor]:
    old = {id(t.untyped_storage()) for t in given}
    return [t for t in tensors_in(result) if id(t.untyped_storage()) not in old]


class CapturedReference(PagedOperators):
    """The reference operators of the engine `cuda`. On the mock, graphs can capture them as they would the kernels."""

    can_capture = True


class EqualBitsReference(CapturedReference):
    """The reference with products and attention in fp64. Rounded to bf16, their bits ignore the batch, as the kernels'.

    It converts whole matrices and KV caches in each call, so it suits only tiny models without quantised weights.
    """

    def linear(self, weight: Matrix, bias: Tensor | None = None) -> Linear:
        linear = Linear(weight, bias)
        linear._matmul = lambda x: (x.double() @ weight.codes.double().T).to(x.dtype)
        return linear

    def lm_head(self, weight: Matrix) -> Linear:
        return self.linear(weight)

    def attend_to_pages(self, queries: Tensor, attention: PagedAttention, layer: int, sinks: Tensor | None) -> Tensor:
        pages = attention.find_pages(layer)
        in_fp64 = copy(attention)
        in_fp64.find_pages = lambda _: pages._replace(pages=pages.pages.double())
        return super().attend_to_pages(queries.double(), in_fp64, layer, sinks).to(queries.dtype)


class FakeCuda:
    """A context in which the machine has `devices` GPUs, which share `capacity` bytes of VRAM.

    `counts`, and `memory` and `peak` in bytes, cover all threads. `hooks` are called with each `Call` after it ran.
    With `is_integrated`, the cards claim to share the host's RAM, as a DGX Spark's does.
    """

    def __init__(self, devices: int = 1, capacity: int = 80 << 30, *, is_integrated: bool = False) -> None:
        self.devices = devices
        self.capacity = capacity
        self.is_integrated = is_integrated
        self.counts = Counts()
        self.memory = 0
        self.peak = 0
        self.hooks: list[Callable[[Call], None]] = []
        self.early_hooks: list[Callable[[Callable[..., Any], tuple[Any, ...]], None]] = []
        """Each is called with a function and its arguments before that runs."""
        self.registered_bytes: dict[int, int] = {}
        """The size of each range that `cudaHostRegister` has pinned, by its address."""
        self.waits = 0
        """The number of waits, which unlike `counts.blocking` is never reset. Work queued before the last is done."""
        self._lock = threading.RLock()
        self._thread = threading.local()
        self._downloads: list[tuple[Tensor, Tensor]] = []
        self._uploads: list[tuple[Tensor, Tensor]] = []
        self._exits = ExitStack()

    def __enter__(self) -> FakeCuda:
        start = threading.Thread.start

        def start_on_device(thread: threading.Thread) -> None:
            run = thread.run

            def run_on_device() -> None:
                del thread.run
                with _Calls(self):
                    run()

            thread.run = run_on_device  # type: ignore[method-assign]
            start(thread)

        self._exits.enter_context(mock.patch.object(threading.Thread, "start", start_on_device))
        self._exits.enter_context(mock.patch.multiple(torch.cuda, **_cuda_functions(self)))
        self._exits.enter_context(mock.patch.object(torch.distributed, "ProcessGroupNCCL", FakeNccl, create=True))
        # In a CUDA build of torch, its optimisers would look for the real card's stream.
        self._exits.enter_context(mock.patch.object(torch.accelerator, "current_accelerator", return_value=None))
        if not os.environ.get("TRITON_INTERPRET"):
            operators = EqualBitsReference() if os.environ.get(EQUAL_BITS_VARIABLE) else CapturedReference()

            def choose(*arguments: object, **options: object) -> PagedOperators:
                return operators  # a `Mock` would keep the arguments, and through a rank's group all its VRAM

            for module in trial, gpu_operators:
                self._exits.enter_context(mock.patch.object(module, "choose_operators", choose))
        self._exits.enter_context(_Calls(self))
        return self

    def __exit__(self, *error: object) -> None:
        self._exits.close()

    def reset(self) -> Counts:
        """Gives the counts so far, and starts them and the peak anew."""
        with self._lock:
            counts = self.counts
            self.counts = Counts()
            self.peak = self.memory
        return counts

    @contextmanager
    def unseen(self) -> Iterator[None]:
        """Bypass the mock in this thread: calls run on the CPU's data, and nothing is refused, placed or counted."""
        before = getattr(self._thread, "unseen", False)
        self._thread.unseen = True
        try:
            yield
        finally:
            self._thread.unseen = before

    def wait(self) -> None:
        """The host waits until the device has done all that it was given."""
        with self._lock, self.unseen(), torch.inference_mode():
            self.counts.blocking += 1
            self.waits += 1
            uploads = self._uploads
            downloads = self._downloads
            self._uploads = []
            self._downloads = []
            if not all(torch.equal(_bytes(source), sent) for source, sent in uploads):
                raise RuntimeError("pinned memory was changed while its upload could still be running")
            for destination, data in downloads:
                destination.copy_(data)

    def resolve(self, device: Any) -> torch.device:
        """A device with its index; a card that the machine lacks is refused."""
        named = torch.device("cuda", device) if isinstance(device, int) else torch.device(device)
        if named.type != "cuda":
            return named
        index = getattr(self._thread, "device", 0) if named.index is None else named.index
        if index >= self.devices:
            raise RuntimeError("CUDA error: invalid device ordinal")
        return torch.device("cuda", index)

    def set_device(self, device: Any) -> None:
        self._thread.device = self.resolve(device).index

    def allocate(self, tensors: Sequence[Tensor], device: torch.device) -> None:
        """Account the storages of these tensors as memory of `device`, until they are freed."""
        for storage in (t.untyped_storage() for t in tensors):
            if hasattr(storage, "fake_device"):
                continue
            size = storage.nbytes()
            with self._lock:
                if self.memory + size > self.capacity:
                    raise torch.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size} bytes.")
                self.memory += size
                self.peak = max(self.peak, self.memory)
            storage.fake_device = device  # type: ignore[attr-defined]
            weakref.finalize(storage, self._free, size)

    def _free(self, size: int) -> None:
        with self._lock:
            self.memory -= size

    def call(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """What torch's `function` does on a machine with these cards."""
        name = getattr(function, "__name__", "")
        if name == "__get__":
            name = getattr(function.__self__, "__name__", "")  # type: ignore[attr-defined]
        if getattr(self._thread, "unseen", False) or function is torch.device or name in ("_parse_to", "__set__"):
            return function(*args, **kwargs)
        if name in _OF_LAYOUT:
            input_device = _device_of(args[0])
            facts = {
                "device": input_device,
                "is_cuda": input_device.type == "cuda",
                "is_cpu": input_device == CPU,
                "is_pinned": _pinned(args[0]),
            }
            return facts.get(name, -1 if input_device.index is None else input_device.index)
        if name == "pin_memory" or kwargs.get("pin_memory"):
            pinned = args[0].clone() if name == "pin_memory" else function(*args, **{**kwargs, "pin_memory": False})
            pinned.untyped_storage().fake_pinned = True
            self.counts.pinned_allocations += 1
            return pinned
        for early_hook in tuple(self.early_hooks):  # another thread may end its capture
            early_hook(function, args)
        call = Call(name, function, args, kwargs)
        if name in ("to", "cpu", "cuda"):
            touched = self._move(call)
        elif name in ("copy_", "__setitem__") and isinstance(args[-1], Tensor) and not tensors_in(args[1:-1]):
            touched = self._copy(call, args[0], args[-1])
        elif name == "copy_":
            touched = self._copy(call, args[0], args[1])
        else:
            touched = self._compute(call)
        if touched:
            self._count(call)
        return call.result

    def _count(self, call: Call) -> None:
        with self._lock:
            if call.effect == "launch":
                self.counts.launches += 1
            elif call.effect == "upload":
                self.counts.uploads += 1
            elif call.effect == "download":
                self.counts.downloads += 1
        if call.blocking:
            self.wait()
        for hook in tuple(self.hooks):
            hook(call)

    def _move(self, call: Call) -> bool:
        source = call.args[0]
        others = [*call.args[1:], *call.kwargs.values()]
        input_device = _device_of(source)
        places = [_device_of(x) if isinstance(x, Tensor) else x for x in others]
        named = next(
            (x for x in places if isinstance(x, str | torch.device)), input_device if call.name == "to" else call.name
        )
        wanted = self.resolve(named)
        if "cuda" not in (input_device.type, wanted.type) or wanted.type == "meta":
            call.result = call.function(*call.args, **call.kwargs)
            return False
        kinds = [x.dtype if isinstance(x, Tensor) else x for x in others]
        dtype = next((x for x in kinds if isinstance(x, torch.dtype)), source.dtype)
        non_blocking = bool(call.kwargs.get("non_blocking"))
        call.function = Tensor.to
        call.args = (source, dtype)
        call.kwargs = {"copy": wanted != input_device or bool(call.kwargs.get("copy"))}
        call.result = source.to(dtype, **call.kwargs)
        if call.result is not source:
            if wanted != CPU:
                self.allocate([call.result], wanted)
            self._transfer(call, call.result, source, non_blocking)
        return True

    def _copy(self, call: Call, destination: Tensor, source: Tensor) -> bool:
        input_device = _device_of(source)
        wanted = _device_of(destination)
        non_blocking = bool(call.kwargs.get("non_blocking")) or call.args[-1] is True
        late = non_blocking and input_device.type == "cuda" and _pinned(destination)
        if late:
            with self._lock:
                self._downloads.append((destination, source.clone()))
        call.result = destination if late else call.function(*call.args, **call.kwargs)
        if "cuda" not in (input_device.type, wanted.type):
            return False
        self._transfer(call, destination, source, non_blocking)
        return True

    def _transfer(self, call: Call, destination: Tensor, source: Tensor, non_blocking: bool) -> None:
        size = source.numel() * destination.element_size()
        with self._lock:
            if _device_of(source) == CPU:
                call.effect = "upload"
                call.blocking = not (non_blocking and _pinned(source))
                self.counts.bytes_up += size
                if not call.blocking:
                    self._uploads.append((source, _bytes(source).clone()))
            elif _device_of(destination) == CPU:
                call.effect = "download"
                call.blocking = not (non_blocking and _pinned(destination))
                self.counts.bytes_down += size
            else:
                call.effect = "launch"

    def _compute(self, call: Call) -> bool:
        name = call.name
        given = tensors_in((call.args, call.kwargs))
        input_device = next((place for place in map(_device_of, given) if place.type == "cuda"), CPU)
        wanted = input_device if call.kwargs.get("device") is None else self.resolve(call.kwargs["device"])
        if "cuda" not in (input_device.type, wanted.type):
            call.result = call.function(*call.args, **call.kwargs)
            return False
        _refuse_what_cuda_refuses(call, given, input_device)
        if wanted.type == "cuda" and "device" in call.kwargs:
            call.kwargs = {**call.kwargs, "device": CPU}
        learns = name == "backward" or (torch.is_grad_enabled() and any(t.requires_grad for t in given))
        with _Temporaries(self, wanted) if learns and wanted.type == "cuda" else nullcontext():
            call.result = call.function(*call.args, **call.kwargs)
        new = (
            [] if name in ("grad", "_grad") and call.function is not torch.autograd.grad else _fresh(call.result, given)
        )
        if wanted.type == "cuda":
            self.allocate(new, wanted)
        writes = name in _IN_PLACE or name == "__setitem__" or "out" in call.kwargs or name[-1:] == "_" != name[-2:-1]
        if name in _READS:
            call.effect = "download"
            call.blocking = True
            self.counts.bytes_down += given[0].nbytes if name == "tolist" else given[0].element_size()
        elif name in _FROM_HOST and new and wanted.type == "cuda" and (input_device == CPU or name == "new_tensor"):
            call.effect = "upload"
            call.blocking = True
            self.counts.bytes_up += new[0].nbytes
        elif "empty" in name:
            call.effect = "allocation"
        elif new or (writes and name != "requires_grad_"):
            call.effect = "launch"
            call.blocking = _waits_for_data(call)
        return True


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.reshape(-1).view(torch.uint8)


def _refuse_what_cuda_refuses(call: Call, given: Sequence[Tensor], input_device: torch.device) -> None:
    name = call.name
    if name in ("numpy", "__array__", "data_ptr"):
        raise TypeError(f"{name} of a tensor on {input_device}: use Tensor.cpu() first")
    if call.kwargs.get("generator") is not None:
        raise RuntimeError(f"{name}: expected a 'cuda' device type for generator but found 'cpu'")
    if name in _PRODUCTS and not given[0].is_floating_point():
        raise RuntimeError(f"{name} is not implemented on CUDA for {given[0].dtype}")
    operands = given
    if name in ("__getitem__", "__setitem__"):  # indices may be on the host
        operands = tensors_in((call.args[0], call.args[2:]))
    if name != "_has_compatible_shallow_copy_type" and (
        strays := {_device_of(t) for t in operands if t.ndim} - {input_device}
    ):
        raise RuntimeError(f"{name}: expected all tensors on one device, found {input_device} and {strays.pop()}")


def _waits_for_data(call: Call) -> bool:
    """Whether the host must see data to know the size of the result, or must send indices first."""
    if call.name in ("__getitem__", "__setitem__"):
        index = call.args[1] if isinstance(call.args[1], tuple) else (call.args[1],)
        odd = (t.dtype == torch.bool or t.ndim == 0 or _device_of(t) == CPU for t in tensors_in(index))
        return any(odd) or any(hasattr(part, "__len__") and not isinstance(part, Tensor) for part in index)
    if call.name == "repeat_interleave":
        return isinstance(call.args[-1], Tensor) and "output_size" not in call.kwargs
    return call.name in _SIZED_BY_DATA or (call.name == "where" and len(call.args) + len(call.kwargs) == 1)


class _Calls(TorchFunctionMode):
    """Hands the calls of one thread to the device."""

    def __init__(self, gpu: FakeCuda) -> None:
        self._gpu = gpu

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._gpu.call(func, tuple(args), kwargs or {})


class _Temporaries(TorchDispatchMode):
    """Places what autograd makes out of Python's sight: saved tensors and gradients."""

    def __init__(self, gpu: FakeCuda, device: torch.device) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._gpu = gpu
        self._device = device

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self._gpu.allocate(_fresh(result, tensors_in((args, kwargs))), self._device)
        return result


def _cuda_functions(gpu: FakeCuda) -> dict[str, Any]:
    """What replaces the functions of `torch.cuda`."""

    class Event:
        def __init__(self, *args: object, **options: object) -> None:
            self._recorded = -1

        def record(self, stream: object = None) -> None:
            self._recorded = gpu.waits
            self._recorded_s = time.perf_counter()

        def elapsed_time(self, end: Event) -> float:
            return 1000 * (end._recorded_s - self._recorded_s)

        def query(self) -> bool:
            return gpu.waits > self._recorded

        def synchronize(self) -> None:
            gpu.wait()

    class Stream:
        def __init__(self, *args: object, **options: object) -> None:
            """All streams are one, so none has to wait for another."""

        def synchronize(self) -> None:
            gpu.wait()

        def wait_stream(self, other: object) -> None:
            pass

        wait_event = wait_stream

    card = SimpleNamespace(name=NAME, total_memory=gpu.capacity, major=9, minor=0, is_integrated=gpu.is_integrated)
    card.multi_processor_count = 2  # so that products take large tiles, of which the interpreter needs fewer
    return {
        "Event": Event,
        "Stream": Stream,
        "current_stream": Stream,
        "stream": nullcontext,
        "device": nullcontext,
        "synchronize": lambda device=None: gpu.wait(),
        "is_available": lambda: gpu.devices > 0,
        "device_count": lambda: gpu.devices,
        "set_device": gpu.set_device,
        "current_device": lambda: gpu.resolve("cuda").index,
        "get_device_name": lambda device=None: NAME,
        "get_device_properties": lambda device=None: card,
        "get_device_capability": lambda device=None: (card.major, card.minor),
        "is_bf16_supported": lambda including_emulation=True: True,
        "is_current_stream_capturing": lambda: False,
        "mem_get_info": lambda device=None: (gpu.capacity - gpu.memory, gpu.capacity),
        "memory_allocated": lambda device=None: gpu.memory,
        "memory_reserved": lambda device=None: gpu.memory,
        "max_memory_allocated": lambda device=None: gpu.peak,
        "reset_peak_memory_stats": lambda device=None: setattr(gpu, "peak", gpu.memory),
        "empty_cache": lambda: None,
        **_pinning_functions(gpu),
        **graph_functions(gpu),
    }


def _pinning_functions(gpu: FakeCuda) -> dict[str, Any]:
    """What replaces the functions of `torch.cuda` that pin existing memory."""

    def register(address: int, size_bytes: int, flags: int) -> int:
        is_pinned_already = address in gpu.registered_bytes
        gpu.registered_bytes[address] = size_bytes
        return int(is_pinned_already)

    def check_error(code: int) -> None:
        if code:
            raise RuntimeError("CUDA error: part or all of the requested memory range is already mapped")

    runtime = SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=gpu.registered_bytes.pop)
    return {"cudart": lambda: runtime, "check_error": check_error}


def main() -> None:
    """Runs the dspark command of `sys.argv` on a machine with eight cards."""
    link.connect()  # as `dspark.cli` does, or a parent would never learn that this process is ready
    from dspark.app import cli
    from dspark.app.instances import head_start
    from dspark.app.serving import cores

    if head_start.is_waiting_child(sys.argv[1:]):
        sys.argv[2:] = head_start.receive_arguments(sys.argv[1])
    spawn = subprocess.Popen.__init__

    def spawn_on_device(self: Any, words: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(words, list) and "dspark.cli" in words:
            words = ["tests.lab.fake_cuda" if word == "dspark.cli" else word for word in words]
        spawn(self, words, *args, **kwargs)

    def prepare(placement: cores.CorePlacement) -> None:  # torch is imported already
        os.environ.update(placement.environment())
        torch.set_num_threads(placement.threads)

    spawning = mock.patch.object(subprocess.Popen, "__init__", spawn_on_device)
    without_nccl = mock.patch.object(torch.distributed, "is_nccl_available", return_value=False)  # CUDA builds have it
    with spawning, without_nccl, mock.patch.object(cores, "prepare", prepare), FakeCuda(8, COMMAND_VRAM_BYTES) as gpu:
        try:
            cli.main()
        finally:
            # One write: `print` sends the newline apart, and another process's line could come between.
            sys.stderr.write(REPORT + json.dumps({**asdict(gpu.counts), "peak": gpu.peak}) + "\n")


if __name__ == "__main__":
    main()
