"""NCCL for the CUDA mock: collectives between threads or processes, which the mock's graphs can capture.

As with NCCL:

- A capture does not communicate, and each replay does.
- A ring adds more than two parts in an order that depends on an element's place.
- A lost rank makes the others wait until `abort`, after which a collective gives garbage and no error.

Unlike there, a collective has ended when its call returns. And where NCCL would hang or compute garbage, because the
ranks differ in a collective's size or in whether they replay it, the mock raises.
"""

import itertools
import os
import threading
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.overrides import wrap_torch_function

from tests.lab.fake_graphs import find_graph_phase

_POLL_S = 0.0005
_DONE = SimpleNamespace(wait=lambda: True)


class FakeNccl:
    """Stands for `torch.distributed.ProcessGroupNCCL`. The tensors travel through the group's `store`."""

    Options = object

    def __init__(self, store: Any, rank: int, size: int, options: object) -> None:
        self.async_error_handling = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING")
        self.aborted = threading.Event()
        self.log: list[tuple[str, torch.Size]] = []
        """The graph phase and the shape of each collective that has communicated."""
        self._store = store
        self._rank = rank
        self._size = size
        self._numbers = itertools.count()

    def set_timeout(self, timeout: object) -> None:
        pass

    def abort(self) -> None:
        self.aborted.set()

    def allreduce(self, tensors: list[Tensor]) -> Any:
        (values,) = tensors
        values.copy_(_all_reduce(values, self))
        return _DONE

    def allgather(self, outputs: list[list[Tensor]], tensors: list[Tensor]) -> Any:
        (values,) = tensors
        for output, part in zip(*outputs, _all_gather(values, self).unbind(), strict=True):
            output.copy_(part)
        return _DONE

    def exchange(self, values: Tensor) -> list[Tensor]:
        """Return each rank's `values`."""
        phase = find_graph_phase()
        garbage = [torch.zeros_like(values)] * self._size
        if phase == "capture":
            return garbage
        self.log.append((phase, values.shape))
        header = f"{phase} of {values.dtype} {list(values.shape)}".encode()
        payload = values.flatten().clone(memory_format=torch.contiguous_format)
        messages = self._swap(header + b"\n" + payload.view(torch.uint8).numpy().tobytes())
        if messages is None:
            return garbage
        headers, _, payloads = zip(*(message.partition(b"\n") for message in messages), strict=True)
        if len(set(headers)) > 1:
            raise RuntimeError(f"the ranks launch different collectives: {headers}")
        return [torch.frombuffer(bytearray(data), dtype=values.dtype).view(values.shape) for data in payloads]

    def _swap(self, message: bytes) -> list[bytes] | None:
        """Return each rank's message, or None once the group is aborted."""
        number = next(self._numbers)
        keys = [f"{number}/{rank}" for rank in range(self._size)]
        with suppress(torch.distributed.DistError):  # the store has ended with rank 0
            self._store.set(keys[self._rank], message)
            while not self._store.check(keys):
                if self.aborted.wait(_POLL_S):
                    return None
            self._store.delete_key(f"{number - 1}/{self._rank}")  # all ranks have read it by now
            return [bytes(data) for data in self._store.multi_get(keys)]
        self.aborted.wait()
        return None


@wrap_torch_function(lambda values, group: (values,))
def _all_gather(values: Tensor, group: FakeNccl) -> Tensor:
    return torch.stack(group.exchange(values))


@wrap_torch_function(lambda values, group: (values,))
def _all_reduce(values: Tensor, group: FakeNccl) -> Tensor:
    chunks_by_rank = [part.flatten().tensor_split(group._size) for part in group.exchange(values)]
    sums = []
    for start, chunks in enumerate(zip(*chunks_by_rank, strict=True)):
        first, *others = *chunks[start:], *chunks[:start]
        sums.append(sum(others, first))
    return torch.cat(sums).view(values.shape)
