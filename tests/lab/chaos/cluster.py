"""The processes of a run: workers, a proxy in front of each, and one endpoint that knows the proxies.

    client --> endpoint (dspark spark --workers-file F) --> proxy i --> worker i (dspark worker)

Invariants: everything listens on loopback; a worker that is started again has the same port, so the endpoint's address
for it, which is its proxy's, never changes; every process is ended by its own id, also after exceptions; the workers
file is replaced whole, never half written.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from dspark.app.serving.local_worker import READY_PREFIX, ReservedPort
from dspark.bench.processes import RestartableProcess, ask_process, process_tree
from dspark.errors import UserError
from dspark.process.files import shared_files
from tests.lab.chaos.pairs import Pair
from tests.lab.chaos.prefix_folder import PrefixFolder
from tests.lab.chaos.process_names import ENDPOINT, IMAGE_DECODER, IMAGE_ENCODER, JOINED_WORKER, LOCAL_WORKER
from tests.lab.chaos.proxy_handle import ProxyHandle
from tests.lab.proof.target_distribution import checked_dtype
from tests.support.endpoint_view import EndpointView

UP_S = 90.0
ENDPOINT_MODULE = "tests.lab.chaos.endpoint"


@dataclass(eq=False)
class Link:
    """One worker and its proxy. `version` indexes the pair's drafters, and `view` reads the worker's metrics."""

    number: int
    worker: RestartableProcess
    proxy: ProxyHandle
    view: EndpointView
    version: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def address(self) -> str:
        """The worker as the endpoint knows it."""
        return self.proxy.endpoint


@dataclass(eq=False)
class Cluster:
    """Everything that runs. `workers_file` is what the endpoint reads, and `prefix_folder` is its disk tier."""

    pair: Pair
    links: list[Link]
    endpoint: RestartableProcess
    view: EndpointView
    workers_file: Path
    listed: set[int]
    prefix_folder: PrefixFolder | None = None
    _writing: threading.Lock = field(default_factory=threading.Lock)

    def children(self) -> list[RestartableProcess]:
        """All processes."""
        return [self.endpoint, *(link.worker for link in self.links), *(link.proxy.child for link in self.links)]

    def name_processes(self) -> dict[str, int]:
        """Return the ids of all processes by name, with those that the `children` have started themselves."""
        pids = {child.name: child.pid for child in self.children()}
        for child in self.children():
            for pid in process_tree(child.pid)[1:]:
                if name := _name_descendant(pid, is_local=child is self.endpoint):
                    pids.setdefault(name, pid)
        return pids

    def list_workers(self, numbers: set[int]) -> None:
        """Write the workers file with these links."""
        with self._writing:
            self.listed = set(numbers)
            _write_workers(self.workers_file, self.pair, [self.links[number] for number in sorted(numbers)])

    def list_worker(self, number: int, present: bool) -> None:
        """Add a link to the workers file, or take it out."""
        self.list_workers(self.listed | {number} if present else self.listed - {number})

    def use_version(self, link: Link, version: int) -> None:
        """Choose the drafter that the link's worker serves from its next start, and that the workers file names."""
        link.version = version
        command = link.worker.command
        command[command.index("--drafter") + 1] = str(self.pair.drafters[version])

    def wait_up(self, timeout_s: float = UP_S) -> None:
        """Wait until every listed worker serves the endpoint. Raises UserError."""
        until = time.monotonic() + timeout_s
        while True:
            states = [self.view.state(self.links[number].address) for number in self.listed]
            if all(state == "up" for state in states):
                return
            if time.monotonic() > until:
                raise UserError(f"the workers are {states} after {timeout_s:.0f} s, not all up: {self.view.workers()}")
            time.sleep(0.1)


def _name_descendant(pid: int, *, is_local: bool) -> str | None:
    """Return a process's role by its command line, or None if it has none yet or has ended."""
    names = {
        "dspark.images.decoder_process": IMAGE_DECODER,
        "dspark.images.tower_process": IMAGE_ENCODER,
        "worker": LOCAL_WORKER if is_local else JOINED_WORKER,
    }
    return next((names[word] for word in ask_process(pid, psutil.Process.cmdline, [""]) if word in names), None)


def _write_workers(path: Path, pair: Pair, links: list[Link]) -> None:
    lines = [f"{link.address} {pair.drafters[link.version]}\n" for link in links]
    shared_files.replace_text(path, "".join(lines))


@contextmanager
def running(
    pair: Pair, workers: int, slots: int, seed: int, report: Path, say: Callable[[str], None]
) -> Iterator[Cluster]:
    """Run all processes for the duration of the block, with their logs in `report`. Raises UserError."""
    with ExitStack() as stack:
        links = []
        for number in range(workers):
            say(f"starting worker {number} and its proxy")
            links.append(_start_link(pair, number, slots, seed, report, stack))
        workers_file = report / "workers.txt"
        _write_workers(workers_file, pair, links)
        say("starting the endpoint")
        listed = {"--workers-file": workers_file} if pair.drafters else {}
        endpoint = start_endpoint("spark", pair, listed, slots, report, stack)
        for link in links:
            link.worker.wait_ready()
        url = endpoint.wait_ready().split()[0]
        cluster = Cluster(pair, links, endpoint, EndpointView(url), workers_file, set(range(workers)))
        cluster.wait_up()
        yield cluster


def _start_link(pair: Pair, number: int, slots: int, seed: int, report: Path, stack: ExitStack) -> Link:
    port, http = (stack.enter_context(closing(ReservedPort())) for _ in range(2))
    address = f"tcp://127.0.0.1:{port.number}"
    command = _worker_command(pair, address, http.number, slots)
    worker = RestartableProcess(f"worker {number}", command, READY_PREFIX, report / f"worker{number}.log")
    stack.callback(worker.stop)
    worker.start()
    proxy = ProxyHandle(f"proxy {number}", address, seed + number, report / f"proxy{number}.log")
    stack.callback(proxy.child.stop)
    return Link(number, worker, proxy, EndpointView(f"http://127.0.0.1:{http.number}"))


def _worker_command(pair: Pair, address: str, http_port: int, slots: int) -> list[str]:
    options: dict[str, object] = {
        "--listen": address,
        "--target": pair.target,
        "--drafter": pair.drafters[0],
        "--slots": slots,
        **common_options(pair),
        "--work-ahead": "on",
        "--http-port": http_port,
        "--parent-pid": os.getpid(),
    }
    return command_of("worker", options)


def start_endpoint(
    role: str,
    pair: Pair,
    role_options: Mapping[str, object],
    slots: int,
    report: Path,
    stack: ExitStack,
    environment: Mapping[str, str] | None = None,
) -> RestartableProcess:
    """Start the server in `role`. `role_options` say where the other machines are, and where it stores prefixes."""
    model = {"model": str(pair.drafters[0])} if pair.drafters else {}
    options: dict[str, object] = {
        **role_options,
        "--target": pair.target,
        "--port": 0,
        "--slots": slots,
        "--prefix-cache-gib": 0.002,  # a larger memory would fill so slowly that it looked like a leak
        **common_options(pair),
        "--draft-deadline-ms": pair.draft_deadline_ms,
        "--speculative-config": json.dumps({"method": pair.method, **model}),
    }
    command = [*command_of(role, options), *pair.options, *([] if pair.copy else ["--no-copy"])]
    if pair.mmproj:
        command += ["--mmproj", str(pair.mmproj)]
    endpoint = RestartableProcess(ENDPOINT, command, "ready: ", report / "endpoint.log", environment=environment)
    stack.callback(endpoint.stop)
    endpoint.start()
    return endpoint


def common_options(pair: Pair) -> dict[str, object]:
    """Return the options of every process.

    Each gets one thread, since there are more processes than cores. The dtype is the one in which the expected
    distribution is computed.
    """
    return {"--dtype": checked_dtype(), "--threads": 1, "--max-context": pair.context}


def command_of(role: str, options: dict[str, object]) -> list[str]:
    module = ENDPOINT_MODULE if role in ("spark", "serve") else "dspark.cli"
    return [sys.executable, "-P", "-m", module, role, *(str(part) for option in options.items() for part in option)]
