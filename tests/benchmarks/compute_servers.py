"""The servers of `dspark bench compute`, each with a process on both of two emulated machines.

Each option adds rows to the result. This is what they show, and how they are made:

- `--links 300`: a limited rate; a veth pair with an MTU of 1,500 and CUBIC, and on each end `tc qdisc ... tbf` with a
  burst of two frames. The server has `--compute always`.
- `--links fast+1`: added round-trip time; a real-time thread that delays packets between two TUN devices. It adds about
  0.1 ms of its own.
- `--control`: the noise; A second server like the first answers in its own turn. Its ratio should be 1 within two
  standard errors.
- `--control`: what sharing one computer costs; A whole server on each half of the cores answers the same request at
  once, and the slower one counts. Twice its ratio is what a perfect split could reach.
- `--slow-partner`: a second machine of half the speed; a real-time process that takes half of its cores' time, in
  slices of 0.2 ms. The server chooses the shares.
- `--wifi`: 30 Mbit/s and 20 ms; The server decides by itself, and should decline.
- `--gathers`: `--nnodes 2` at 300 Mbit/s; the exchange that keeps one machine's bits, without encryption
- `--llama-server`: llama.cpp at 300 Mbit/s, without drafts; half of the layers on an RPC server, and `--split-mode
  tensor` over an RPC server on each machine
"""

import itertools
import os
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from dspark.app.pairing.compute.status import FACTS_KEY
from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE
from dspark.bench.peer_servers import START_TIMEOUT_S, ComparedCapacity, dspark_child
from dspark.bench.processes import RestartableProcess, bound_to, cpu_seconds, process_tree
from dspark.bench.remote_pair import RoleCpus
from dspark.bench.streamed_completions import Body, TimedCompletion, ask
from dspark.errors import UserError
from dspark.process.access import secret_files
from dspark_proto.join.messages import COMPUTE
from tests.benchmarks.llama_servers import NEVER, LlamaServer, Peer
from tests.benchmarks.spread_servers import SpreadDsparkServer
from tests.lab.chaos.joined_cluster import pair_stores
from tests.lab.two_hosts import TwoHosts
from tests.support.process_status import rss_kib

CABLE_BYTES = "cable_bytes"
EXCHANGE_SECONDS = ("rank_0_exchange_seconds", "rank_1_exchange_seconds")
_STATUS_DELAY_S = 0.35
"""The time after a request within which an idle server updates the status of its rank."""
_TAKE_HALF_A_CORE = """
import os, time
parent = os.getppid()
os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
print("running", flush=True)
began_s, began_cpu_s = time.monotonic(), time.process_time()
while os.getppid() == parent:
    if time.process_time() - began_cpu_s > (time.monotonic() - began_s) / 2:
        time.sleep(0.0002)
"""
"""A real-time program that takes half of its core, in slices that are much shorter than a layer.

A cgroup's quota would not do, because a rank saves it up while it waits.
"""


@dataclass(frozen=True, slots=True)
class Testbed:
    """The two machines, and what all servers on them share. The benchmark's own thread is on the first machine."""

    hosts: TwoHosts
    cores: RoleCpus
    folder: Path
    target: str
    speculative: str
    capacity: ComparedCapacity
    ports: Iterator[int] = field(default_factory=lambda: itertools.count(7780, 10))
    _brakes: list[RestartableProcess] = field(default_factory=list)

    @property
    def threads(self) -> list[str]:
        return ["--threads", str(len(self.cores.worker))]

    def set_slow(self, is_slow: bool) -> None:
        """Halve the second machine's speed, or restore it. Raises UserError."""
        while self._brakes:
            self._brakes.pop().stop()
        for cpu in self.cores.worker if is_slow else ():
            brake = RestartableProcess(
                "the brake", [sys.executable, "-P", "-c", _TAKE_HALF_A_CORE], "running", Path(os.devnull)
            )
            self._brakes.append(brake)
            with bound_to([cpu]):
                brake.start()
            brake.wait_ready()


class SecondSide:
    """The process that works for one server on the second machine, as a `peer_servers.RemoteLayerHolder`."""

    def __init__(self, testbed: Testbed, child: RestartableProcess) -> None:
        self._testbed = testbed
        self.child = child

    @contextmanager
    def started(self, near: RestartableProcess) -> Iterator[None]:
        with self._testbed.hosts.second.enter(), bound_to(self._testbed.cores.worker):
            self.child.start()
        yield

    def counters(self) -> dict[str, float]:
        return {CABLE_BYTES: self._testbed.hosts.count_bytes()}

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, process_tree(self.child.pid)))

    def resident_mib(self) -> float:
        return sum(map(rss_kib, process_tree(self.child.pid))) / 1024

    def stop(self) -> None:
        self.child.stop()


class FirstSide(SpreadDsparkServer):
    """`dspark serve` on the first machine."""

    def __init__(self, name: str, testbed: Testbed, arguments: Sequence[str] = ()) -> None:
        super().__init__(name, testbed.target, testbed.speculative, testbed.capacity, [*testbed.threads, *arguments])
        self.child.environment["HF_HUB_OFFLINE"] = "1"


class ControlSide(FirstSide):
    """A whole server on the second machine's cores, which gives each request to `twin` too, and counts the slower one.

    Two real machines would each keep their speed. What is missing here is lost to the computer that they share.
    """

    def __init__(self, testbed: Testbed, twin: FirstSide) -> None:
        super().__init__("each of two whole servers at once", testbed)
        self._cores = testbed.cores.worker
        self._twin = twin

    def start(self) -> None:
        with bound_to(self._cores):
            super().start()

    def _answer(self, body: Body) -> TimedCompletion:
        with ThreadPoolExecutor() as pool:
            answers = pool.map(ask, (self.url, self._twin.url), (body, body))
            return max(answers, key=lambda answer: answer.total_s)


class ComputePair(FirstSide):
    """`dspark serve --compute MODE` with a paired `dspark join --compute`. It has started once it has decided."""

    def __init__(self, name: str, testbed: Testbed, mode: str) -> None:
        port = next(testbed.ports)
        address = f"{testbed.hosts.first.address}:{port}"
        super().__init__(name, testbed, ["--join-listen", address, "--compute", mode])
        host_store, guest_store = pair_stores(testbed.folder / str(port), allowed=(COMPUTE,))
        words = ["join", address, "--compute", "--cache-gib", "1000", "--device", "cpu", *testbed.threads]
        self._guest = dspark_child(f"the second machine of {name}", words, NEVER)
        for child, store in ((self.child, host_store), (self._guest, guest_store)):
            child.environment |= {FOLDER_VARIABLE: str(store.folder), "HF_ASSETS_CACHE": str(testbed.folder)}
        self._guest.environment["HF_HUB_OFFLINE"] = "1"
        self.far = SecondSide(testbed, self._guest)

    def start(self) -> None:
        super().start()
        self._guest.wait_until(self._has_decided, START_TIMEOUT_S)

    def status(self) -> dict[str, Any]:
        """Return what the server reports about the second machine."""
        return next(iter(self.facts().get(FACTS_KEY, ())), {})

    def counters(self) -> dict[str, float]:
        time.sleep(_STATUS_DELAY_S)
        exchange_seconds = self.status().get("exchange_seconds") or ()
        return super().counters() | dict(zip(EXCHANGE_SECONDS, exchange_seconds, strict=False))

    def _has_decided(self) -> bool:
        time.sleep(0.5)
        status = self.status()
        if status.get("state") == "lost":
            raise UserError(f"{self.name}: {status['note']}")
        if status.get("state") == "declined":
            return all(worker["state"] != "connecting" for worker in self.facts().get("workers", ()))
        return status.get("state") == "computing"


def create_gathering_group(name: str, testbed: Testbed) -> FirstSide:
    """Return a group of `--nnodes 2`, whose default exchange keeps a single machine's bits."""
    meeting = ["--nnodes", "2", "--master-addr", testbed.hosts.first.address, "--distributed-backend", "tcp"]
    secret_files.create_if_missing(secret_file := testbed.folder / "link.secret")
    meeting += ["--secret-file", str(secret_file), "--private-network"]
    server = FirstSide(name, testbed, meeting)
    server.far = SecondSide(testbed, FirstSide(f"rank 1 of {name}", testbed, [*meeting, "--node-rank", "1"]).child)
    return server


class RpcSides(SecondSide):
    """llama.cpp's RPC server on the second machine, and with `on_both` another on the first.

    llama.cpp splits tensors only between devices, and uses its direct all-reduce only if all are RPC servers.
    """

    def __init__(self, testbed: Testbed, program: str, *, on_both: bool) -> None:
        machines = [testbed.hosts.first, testbed.hosts.second] if on_both else [testbed.hosts.second]
        self._port = next(testbed.ports)
        self._children: dict[str, RestartableProcess] = {}
        for machine in machines:
            command = [program, "--host", machine.address, "--port", str(self._port), *testbed.threads]
            huge_pages = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
            self._children[machine.address] = RestartableProcess(
                "the RPC server", command, NEVER, Path(os.devnull), None, huge_pages
            )
        self.addresses = ",".join(f"{address}:{self._port}" for address in self._children)
        super().__init__(testbed, self._children[testbed.hosts.second.address])

    @contextmanager
    def started(self, near: RestartableProcess) -> Iterator[None]:
        with super().started(near):
            for address, child in self._children.items():
                if child is not self.child:
                    child.start()
                child.wait_until(partial(self._listens, address), START_TIMEOUT_S)
            yield

    def _listens(self, address: str) -> bool:
        time.sleep(0.05)
        with socket.socket() as probe:
            return not probe.connect_ex((address, self._port))

    def cpu_seconds(self) -> float:
        return sum(cpu_seconds(child.pid) for child in self._children.values())

    def stop(self) -> None:
        for child in self._children.values():
            child.stop()


def create_llama_server(testbed: Testbed, peer: Peer, rpc_program: str, layers: int | None) -> LlamaServer:
    """Return a `llama-server --rpc` that offloads `layers`, or with None splits every tensor in halves."""
    sides = RpcSides(testbed, rpc_program, on_both=layers is None)
    placement = ["-sm", "tensor", "-ts", "1,1", "-ngl", "999"] if layers is None else ["-ngl", str(layers)]
    peer = replace(peer, arguments=["--rpc", sides.addresses, *placement, "--fit", "off", *peer.arguments])
    server = LlamaServer(peer, Path(testbed.target), len(testbed.cores.worker), testbed.capacity, in_huge_pages=True)
    server.name = f"llama.cpp by {'tensors' if layers is None else 'layers'}"
    server.far = sides
    return server
