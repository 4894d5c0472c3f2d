"""CUDA graphs for the CUDA mock: a capture records calls, and a replay makes them again as one launch.

As on a card, a capture fails at a call that makes the host wait, and a replay uses the very tensors and Python values
that were captured. Unlike there, a capture also computes, and what it makes is not renewed by a replay.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

_MAX_SAVED_BYTES = 16 << 20
"""The size of a kernel's largest input that a capture puts back. A real model's weights would take too long."""
_thread = threading.local()


def find_graph_phase() -> str:
    """Return "capture" or "replay" while this thread does that, and otherwise "eager"."""
    return getattr(_thread, "phase", "eager")


@contextmanager
def _in_phase(phase: str) -> Iterator[None]:
    _thread.phase = phase
    try:
        yield
    finally:
        del _thread.phase


@dataclass(frozen=True, slots=True)
class _Made:
    """Stands for a tensor that a call of the graph makes. The graph does not keep it, as a card's does not."""

    graph: object
    number: int


def _mapped(value: Any, change: Any) -> Any:
    if isinstance(value, dict):
        return {name: _mapped(part, change) for name, part in value.items()}
    if isinstance(value, list):
        return [_mapped(part, change) for part in value]
    if isinstance(value, tuple):
        parts = [_mapped(part, change) for part in value]
        return type(value)(*parts) if hasattr(value, "_fields") else tuple(parts)
    return change(value)


def _results(result: object) -> list[Tensor]:
    return [part for part in (result if isinstance(result, list | tuple) else [result]) if isinstance(part, Tensor)]


class FakeGraph:
    def __init__(self, gpu: Any) -> None:
        """Create an empty graph on `gpu`, which is a `FakeCuda`."""
        self._gpu = gpu
        self._made = 0
        self._thread = threading.get_ident()
        self._saved: list[tuple[Tensor, Any, Tensor]] = []
        self._calls: list[tuple[Any, Any, Any]] = []

    def record(self, call: Any) -> None:
        if threading.get_ident() != self._thread:
            return
        if call.blocking:
            raise RuntimeError(f"CUDA error: operation not permitted when stream is capturing ({call.name})")
        self._calls.append((call.function, _mapped(call.args, self._named), _mapped(call.kwargs, self._named)))
        for tensor in _results(call.result):
            tensor.__dict__["fake_made"] = _Made(self, self._made)
            self._made += 1

    def save_inputs(self, function: Any, args: tuple[Any, ...]) -> None:
        """Copy what a call may change. A card runs nothing during a capture, but the mock must, to get the shapes."""
        if threading.get_ident() != self._thread:
            return
        name = getattr(function, "__name__", "")
        written: list[tuple[Tensor, Any]] = []
        if name == "__setitem__":
            written.append((args[0], args[1]))
        elif name in ("copy_", "index_add_"):
            written.append((args[0], ...))
        elif str(getattr(function, "__module__", "")).startswith("dspark."):  # a kernel, which may write to any input
            inputs = [each for each in tree_leaves(args) if isinstance(each, Tensor)]
            written += [(tensor, ...) for tensor in inputs if tensor.nbytes <= _MAX_SAVED_BYTES]
        with self._gpu.unseen():
            self._saved += [(tensor, index, tensor[index].clone()) for tensor, index in written]

    def restore_inputs(self) -> None:
        with self._gpu.unseen(), torch.inference_mode():
            while self._saved:
                tensor, index, copy = self._saved.pop()
                if not torch.equal(tensor[index], copy):
                    tensor[index] = copy

    def _named(self, value: object) -> object:
        made = value.__dict__.get("fake_made") if isinstance(value, Tensor) else None
        return made if made is not None and made.graph is self else value

    def replay(self) -> None:
        made: list[Tensor] = []

        def found(value: object) -> object:
            return made[value.number] if isinstance(value, _Made) else value

        with self._gpu.unseen(), torch.inference_mode(), _in_phase("replay"):
            for function, args, kwargs in self._calls:
                made += _results(function(*_mapped(args, found), **_mapped(kwargs, found)))
        self._gpu.counts.launches += 1


def graph_functions(gpu: Any) -> dict[str, Any]:
    """What replaces the functions of `torch.cuda` for graphs."""

    @contextmanager
    def capture(graph: FakeGraph, **options: object) -> Iterator[None]:
        gpu.hooks.append(graph.record)
        gpu.early_hooks.append(graph.save_inputs)
        try:
            with _in_phase("capture"):
                yield
        finally:
            gpu.hooks.remove(graph.record)
            gpu.early_hooks.remove(graph.save_inputs)
            graph.restore_inputs()

    return {"CUDAGraph": lambda: FakeGraph(gpu), "graph": capture, "graph_pool_handle": lambda: (0, 1)}
