"""Emulates layer offload to a second machine on this one.

An RPC server or a lender runs on half of the cores. A relay in the link adds latency and counts round trips.
"""

import os
import secrets
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from dspark import system
from dspark.app.serving.local_worker import ReservedPort
from dspark.bench.peer_servers import START_TIMEOUT_S, dspark_child
from dspark.bench.processes import RestartableProcess, bound_to, cpu_seconds, process_tree
from dspark.bench.relay import DelayedLink
from dspark.bench.remote_pair import RoleCpus, split_cores
from dspark.errors import UserError
from tests.benchmarks.llama_servers import NEVER
from tests.benchmarks.peers_report import ROUND_TRIPS


@dataclass(frozen=True, slots=True)
class Spreading:
    """The settings of a layer offload.

    `program` is llama.cpp's RPC server, `layers` counts as `-ngl` does, and `link_ms` is added to each round trip.
    `link_mbit` is the rate of the link in Mbit/s, or 0 for no limit.
    """

    program: str
    layers: int
    link_ms: float
    cores: RoleCpus
    link_mbit: float = 0.0

    @property
    def facts(self) -> dict[str, float]:
        """The keys that these settings add to a result."""
        return {"rpc_layers": self.layers, "link_ms": self.link_ms, "link_mbit": self.link_mbit}

    @staticmethod
    def of(name: str | None, layers: int, link_ms: float, link_mbit: float = 0.0) -> Spreading | None:
        """Return the settings for these options, or None if none is given. Raises UserError if some are missing."""
        if name is None and not (layers or link_ms or link_mbit):
            return None
        if not layers or (program := shutil.which(name or "")) is None:
            raise UserError("give both --rpc-server, the path of llama.cpp's ggml-rpc-server, and --rpc-layers")
        return Spreading(program, layers, link_ms, split_cores(share=2), link_mbit)


class FarSide:
    """The process that holds one server's offloaded layers.

    Each server needs its own, since an RPC server takes one client. With `is_lender`, it is a `dspark join --lend` for
    a `dspark spark`.
    """

    def __init__(self, spreading: Spreading, *, is_lender: bool = False) -> None:
        self._spreading = spreading
        self._is_lender = is_lender
        self._stack = ExitStack()

    @contextmanager
    def started(self, near: RestartableProcess) -> Iterator[None]:
        """Start the remote process, and give `near` its options and cores. The caller starts `near` in the block."""
        settings = self._spreading
        enter = self._stack.enter_context
        port = enter(closing(ReservedPort())).number
        self._link = enter(DelayedLink(f"tcp://127.0.0.1:{port}", settings.link_mbit))
        self._link.delay(settings.link_ms)
        delayed = self._link.endpoint.removeprefix("tcp://")
        threads = ["--threads", str(len(settings.cores.worker))]
        if self._is_lender:
            secret = ["--secret-file", str(Path(enter(tempfile.TemporaryDirectory()), "secret"))]
            with open(secret[1], "x", encoding="ascii", opener=system.open_private) as file:
                file.write(secrets.token_hex(32))
            words = ["join", delayed, "--lend", "--lend-cache-gib", "0", "--device", "cpu", *threads, *secret]
            self._child = dspark_child("the lender", words, NEVER)
            near.command += ["--lenders", "1", "--join-listen", f"127.0.0.1:{port}", *secret]
        else:
            command = [settings.program, "--host", "127.0.0.1", "--port", str(port), *threads]
            as_a_lender = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
            self._child = RestartableProcess(
                "the RPC server", command, NEVER, Path(os.devnull), environment=as_a_lender
            )
            near.command += ["--rpc", delayed]
        near.command += ["-ngl", str(settings.layers), "--threads", str(len(settings.cores.target))]
        self._stack.callback(self._child.stop)
        with bound_to(settings.cores.worker):
            self._child.start()
        self._child.wait_until(lambda: self._is_lender or self._listens(port), START_TIMEOUT_S)
        with bound_to(settings.cores.target):
            yield

    def _listens(self, port: int) -> bool:
        with socket.socket() as probe:
            return self._child.ended(0.05) is None and not probe.connect_ex(("127.0.0.1", port))

    def counters(self) -> dict[str, float]:
        """Return the count of round trips, except for a lender, whose heartbeats a relay cannot tell from requests."""
        return {} if self._is_lender else {ROUND_TRIPS: self._link.delay(self._spreading.link_ms)}

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, process_tree(self._child.pid)))

    def stop(self) -> None:
        self._stack.close()
