"""Collectives on `torch.distributed`: NCCL for GPUs, gloo for CPUs.

The process group is a private object instead of torch's default group, so it can be formed anew after a failure.
"""

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import torch
import torch.distributed
from torch import Tensor

from dspark.parallel import rendezvous

dist: Any = torch.distributed  # which classes it has depends on the build

_CONNECT = timedelta(seconds=60)  # the timeout for setting up the store and the process group


def torchrun_port(address: str, port: int, own: int | None, deadline_s: float) -> int:
    """Return the port on which rank 0 listens under torchrun, whose agent occupies MASTER_PORT.

    Rank 0 passes its port as `own`, which goes into the agent's TCPStore. The other ranks pass None and read it there.
    """
    store = dist.TCPStore(address, port, timeout=timedelta(seconds=deadline_s))
    key = f"dspark/port/{os.environ.get('TORCHELASTIC_RESTART_COUNT', 0)}"
    if own is not None:
        store.set(key, str(own))
    return int(store.get(key))


class TorchBackend:
    """A process group of NCCL or gloo, whose methods raise RuntimeError if they fail.

    `route` is an existing connection of the group. Its addresses are known to work, unlike the host name's address.
    `from_leader` broadcasts a number from rank 0.
    """

    def __init__(
        self, name: str, rank: int, size: int, route: socket.socket, from_leader: Callable[[int], int], device: str
    ) -> None:
        local_ip, peer_ip = (end[0].removeprefix("::ffff:") for end in (route.getsockname(), route.getpeername()))
        if rank == 0:
            listener = rendezvous.listen(local_ip, 0)
            port = from_leader(listener.getsockname()[1])
            store = dist.TCPStore(local_ip, port, size, True, _CONNECT, master_listen_fd=listener.detach())
        else:
            port = from_leader(0)  # the argument is ignored here
            store = dist.TCPStore(peer_ip, port, size, False, _CONNECT)
        if name == "nccl":
            # Else NCCL's watchdog ends the process at an error, before the group can name the rank and form anew.
            # torchrun sets the variable too. The heartbeat thread enforces the deadline instead.
            os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
            torch.cuda.set_device(torch.empty(0, device=device).device)
            self._group = dist.ProcessGroupNCCL(store, rank, size, dist.ProcessGroupNCCL.Options())
        elif os.environ.get("GLOO_SOCKET_IFNAME"):
            self._group = dist.ProcessGroupGloo(store, rank, size, _CONNECT)
        else:
            # No public name binds gloo to an address. pyproject.toml admits only releases of torch that have these.
            options = dist.ProcessGroupGloo._Options()
            options._devices = [dist.ProcessGroupGloo.create_device(hostname=local_ip)]
            options._timeout = _CONNECT
            self._group = dist.ProcessGroupGloo(store, rank, size, options)
        self._name = name
        self._rank = rank
        self._size = size
        self.sum(torch.zeros(1, device=device)).item()  # NCCL connects in its first collective

    def set_deadline(self, seconds: float) -> None:
        self._group.set_timeout(timedelta(seconds=seconds))

    def gather(self, memory: np.ndarray) -> None:
        """All-gather in place. `memory` has an equal part for each rank, of which this rank's is already filled."""
        parts = list(torch.from_numpy(memory).chunk(self._size))
        self._group.allgather([parts], [parts[self._rank]]).wait()

    def sum(self, values: Tensor) -> Tensor:
        """All-reduce `values` in place. The results of CPUs must be batch-invariant, so gloo keeps the rank order."""
        if self._name != "nccl":
            return self.sum_in_rank_order(values)
        self._group.allreduce([values]).wait()
        return values

    def sum_in_rank_order(self, values: Tensor) -> Tensor:
        """All-reduce `values` in place. A ring would add more than two parts in an order that depends on the place."""
        if self._size == 2:
            self._group.allreduce([values]).wait()
            return values
        first, *others = parts = values.new_empty(self._size, *values.shape).unbind()
        self._group.allgather([list(parts)], [values]).wait()
        return values.copy_(sum(others, first))

    def interrupt(self) -> None:
        """Abort NCCL, which does not notice a dead peer. gloo does notice it, or runs into its deadline."""
        if self._name == "nccl":
            threading.Thread(target=self._abort, name="dspark-nccl-abort", daemon=True).start()

    def _abort(self) -> None:
        """End NCCL's kernels at once. The call then waits until all CUDA graphs with a collective are destroyed."""
        with suppress(RuntimeError):  # that wait has timed out
            self._group.abort()
