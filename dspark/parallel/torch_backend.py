"""Collectives on `torch.distributed`: NCCL for GPUs, gloo for CPUs.

The process group is an object of its own, not torch's global one, so that a process can form another after a failure.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed
from torch import Tensor

from dspark.parallel import rendezvous

dist: Any = torch.distributed  # which classes it has depends on the build

_CONNECT = timedelta(seconds=60)


def torchrun_port(address: str, port: int, own: int | None, deadline_s: float) -> int:
    """torchrun's agent holds MASTER_PORT. Rank 0 leaves its `own` port in the agent's store, and the others read it."""
    store = dist.TCPStore(address, port, timeout=timedelta(seconds=deadline_s))
    key = f"dspark/port/{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}"
    if own is not None:
        store.set(key, str(own))
    return int(store.get(key))


class TorchBackend:
    """route: a connection of the group. Its addresses are known to work, unlike that of the host's name.
    from_leader: gives every rank the number that rank 0 passes. Methods raise RuntimeError.
    """

    def __init__(
        self, name: str, rank: int, size: int, route: socket.socket, from_leader: Callable[[int], int], device: str
    ) -> None:
        own, other = (end[0].removeprefix("::ffff:") for end in (route.getsockname(), route.getpeername()))
        if rank == 0:
            listener = rendezvous.listen(own, 0)
            port = from_leader(listener.getsockname()[1])
            store = dist.TCPStore(own, port, size, True, _CONNECT, master_listen_fd=listener.detach())
        else:
            store = dist.TCPStore(other, from_leader(0), size, False, _CONNECT)
        if name == "nccl":
            # Else NCCL's watchdog ends the process at an error, before the group can name the rank and form anew.
            # torchrun sets the variable too. The deadline is kept by `Heartbeats.computing`.
            os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
            torch.cuda.set_device(torch.empty(0, device=device).device)
            self._group = dist.ProcessGroupNCCL(store, rank, size, dist.ProcessGroupNCCL.Options())
        elif os.environ.get("GLOO_SOCKET_IFNAME"):
            self._group = dist.ProcessGroupGloo(store, rank, size, _CONNECT)
        else:
            # No public name binds gloo to an address. pyproject.toml admits only releases of torch that have these.
            options = dist.ProcessGroupGloo._Options()
            options._devices = [dist.ProcessGroupGloo.create_device(hostname=own)]
            options._timeout = _CONNECT
            self._group = dist.ProcessGroupGloo(store, rank, size, options)
        self._name = name
        self._rank = rank
        self._size = size
        self.sum(torch.zeros(1, device=device)).item()  # NCCL connects in its first collective

    def set_deadline(self, seconds: float) -> None:
        self._group.set_timeout(timedelta(seconds=seconds))

    def gather(self, memory: np.ndarray) -> None:
        """Of equal parts, this rank's is there; the others are filled in."""
        parts = list(torch.from_numpy(memory).chunk(self._size))
        self._group.allgather([parts], [parts[self._rank]]).wait()

    def sum(self, values: Tensor) -> Tensor:
        """In place."""
        if self._name == "nccl" or self._size == 2:
            self._group.allreduce([values]).wait()
            return values
        # A ring adds in an order that depends on a row's place, and on CPUs a text must not depend on its batch.
        first, *others = (torch.empty_like(values) for _ in range(self._size))
        self._group.allgather([[first, *others]], [values]).wait()
        return values.copy_(sum(others, first))

    def interrupt(self) -> None:
        """NCCL does not notice a dead peer; gloo does, or runs into its deadline."""
        if self._name == "nccl":
            self._group.abort()
