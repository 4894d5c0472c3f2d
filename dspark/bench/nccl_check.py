"""The check of `dspark bench report --device` that tests and times an NCCL all-reduce between two GPUs.

The check's process is rank 0. This file is also the script of rank 1.
"""

import os
import socket
import subprocess
import sys
import time
from statistics import median

import torch
import torch.distributed

from dspark.app.doctor.checks import CannotCheckError, DoctorOutcome, DoctorVerdict, MismatchError
from dspark.bench.report import format_figures
from dspark.parallel.torch_backend import TorchBackend
from dspark.process.children import child_processes, link
from dspark.process.children.child import Child

_HIDDEN_SIZE = 4096
_TOKEN_COUNTS = (6, 2048)
"""The batch sizes to time: that of a pass that verifies drafts, and that of a prefill chunk."""
_TIMED_SUMS = 10
_ACCEPT_INTERVAL_S = 0.5
_EXIT_TIMEOUT_S = 20.0
_NUMBER_BYTES = 8


def check_nccl(device: str) -> DoctorOutcome:
    """Exchange tensors between `device` and the next GPU."""
    gpu_count = torch.cuda.device_count()
    if gpu_count < 2:
        raise CannotCheckError("it needs two GPUs")
    if not torch.distributed.is_available() or not torch.distributed.is_nccl_available():
        raise CannotCheckError("this build of torch has no NCCL")
    index = int(device.partition(":")[2] or 0)
    return exchange("nccl", f"cuda:{index}", f"cuda:{(index + 1) % gpu_count}")


def exchange(backend: str, device: str, other_device: str) -> DoctorOutcome:
    """Start rank 1 on `other_device`, and check and time all-reduces with it. Raises MismatchError."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = (backend, other_device, str(listener.getsockname()[1]), str(os.getpid()))
        command = child_processes.module_command(__name__, *arguments)
        other_rank = Child(command, has_link=False, stdin=subprocess.DEVNULL)
        try:
            with _accept(listener, other_rank) as rank_socket:
                rows = _time_all_reduces(backend, 0, device, rank_socket)
            if not other_rank.wait(_EXIT_TIMEOUT_S) or other_rank.process.returncode != 0:
                raise MismatchError(f"rank 1 has failed on {other_device}: see its output")
        finally:
            other_rank.kill()
    return DoctorOutcome(DoctorVerdict.PASSED, f"{device} and {other_device} both get the right sums", table=rows)


def _accept(listener: socket.socket, other_rank: Child) -> socket.socket:
    listener.settimeout(_ACCEPT_INTERVAL_S)
    while not other_rank.has_ended:
        try:
            return listener.accept()[0]
        except TimeoutError:
            continue
    raise MismatchError(f"rank 1 has ended at its start ({other_rank.explain_end()})")


def _time_all_reduces(backend: str, rank: int, device: str, rank_socket: socket.socket) -> list[list[str]]:
    """Take part in the all-reduces as `rank`, and tabulate their times."""

    def broadcast_from_rank_0(number: int) -> int:
        if rank == 0:
            rank_socket.sendall(number.to_bytes(_NUMBER_BYTES))
            return number
        return int.from_bytes(rank_socket.recv(_NUMBER_BYTES, socket.MSG_WAITALL))

    group = TorchBackend(backend, rank, 2, rank_socket, broadcast_from_rank_0, device)
    rows = [[f"tokens of width {_HIDDEN_SIZE}", "ms for an all-reduce"]]
    for tokens in _TOKEN_COUNTS:
        # Small integers add up exactly in bf16. Rank 0 contributes `pattern`, and rank 1 twice that.
        pattern = (torch.arange(tokens * _HIDDEN_SIZE, device=device) % 61).to(torch.bfloat16)
        times_ms = []
        for _ in range(_TIMED_SUMS):
            values = pattern * (rank + 1)
            values[0].item()  # waits for the GPU
            started_s = time.perf_counter()
            group.sum(values)[0].item()
            times_ms.append(1000 * (time.perf_counter() - started_s))
            if not torch.equal(values, 3 * pattern):
                raise MismatchError(f"rank {rank} gets a wrong sum for {tokens} tokens")
        rows.append([str(tokens), *format_figures(median(times_ms))])
    return rows


def _run_other_rank(backend: str, device: str, port: str, parent_pid: str) -> None:
    link.end_with_parent(int(parent_pid))
    with socket.create_connection(("127.0.0.1", int(port))) as rank_socket:
        _time_all_reduces(backend, 1, device, rank_socket)
    os._exit(0)  # NCCL's teardown can wait for the other rank


if __name__ == "__main__":
    _run_other_rank(*sys.argv[1:])
