"""The layouts that use a second machine, each beside a server on one machine.

Each "machine" is half of this computer's cores, so the two share its memory bus. They are network namespaces, which
need Linux, root and iproute2. A server's memory is what its first machine holds after a request.
"""

import secrets
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

from dspark.app.pairing.compute.status import FACTS_KEY
from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE
from dspark.app.router import control
from dspark.app.serving import standalone
from dspark.bench.peer_servers import START_TIMEOUT_S, ChildServer, dspark_child
from dspark.bench.processes import bound_to, cpu_seconds, process_tree
from dspark.bench.remote_pair import PinnedServer, RemotePair, RoleCpus, split_cores
from dspark.errors import UserError
from dspark_proto.join.messages import COMPUTE
from dspark_spark.requests.router_protocol import SECRET_VARIABLE
from tests.benchmarks.jobs.testbed import OWN, Job, Testbed
from tests.benchmarks.llama_servers import NEVER, PolledServer
from tests.lab.chaos.joined_cluster import pair_stores
from tests.lab.two_hosts import Cable

ONE_MACHINE = "one machine"
_DEFAULT_DRAFTS = "{}"
_JOIN_PORT = 7780
_POLL_S = 0.2
_OFFLINE = {"HF_HUB_OFFLINE": "1"}
"""The namespaces reach no hub, so a draft model must have been downloaded before."""


class TwoMachines(ABC):
    """A `Layout` whose baseline is `dspark serve` on the first machine's cores."""

    title: str

    @abstractmethod
    def create_server(self, job: Job, testbed: Testbed, cores: RoleCpus) -> ChildServer:
        """Return the server that uses both machines. The first has `cores.target`, and the second `cores.worker`."""

    def create_servers(self, job: Job, testbed: Testbed) -> dict[str, ChildServer]:
        testbed.enter_first_host()
        cores = split_cores(share=2)
        return {
            OWN: self.create_server(job, testbed, cores),
            ONE_MACHINE: _OneMachine(ONE_MACHINE, job, testbed, cores),
        }


@dataclass(frozen=True)
class RemoteDrafter(TwoMachines):
    """`dspark spark` on the first machine, and a `dspark worker` that works ahead on the second."""

    title: str
    round_trip_ms: float

    def create_server(self, job: Job, testbed: Testbed, cores: RoleCpus) -> ChildServer:
        return _DelayedPair(job, testbed, cores, self.round_trip_ms)


@dataclass(frozen=True)
class PairedCompute(TwoMachines):
    """`dspark serve --compute MODE` on the first machine, and `dspark join --compute` on the second."""

    title: str
    mode: str
    cable: Cable

    def create_server(self, job: Job, testbed: Testbed, cores: RoleCpus) -> ChildServer:
        return _ComputePair(job, testbed, cores, self)


@dataclass(frozen=True)
class Replicas(TwoMachines):
    """A replica on each machine, behind a router that shares their cores."""

    title: str

    def create_server(self, job: Job, testbed: Testbed, cores: RoleCpus) -> ChildServer:
        return _RoutedReplicas(job, testbed, cores)


class _OneMachine(PinnedServer):
    def __init__(self, name: str, job: Job, testbed: Testbed, cores: RoleCpus, *arguments: str) -> None:
        super().__init__(name, str(testbed.model_file(job)), _DEFAULT_DRAFTS, job.capacity, arguments, cores)
        self.child.environment |= _OFFLINE


class _DelayedPair(RemotePair):
    def __init__(self, job: Job, testbed: Testbed, cores: RoleCpus, round_trip_ms: float) -> None:
        target = str(testbed.model_file(job))
        if (drafter := standalone.resolve_drafter(target, _DEFAULT_DRAFTS)) is None:
            raise UserError(f"{target} gets no drafter that a worker could run")
        worker_arguments = ["--drafter", str(drafter.directory), "--work-ahead", "on"]
        super().__init__(OWN, target, _DEFAULT_DRAFTS, job.capacity, (), worker_arguments, cores)
        self._round_trip_ms = round_trip_ms

    def start(self) -> None:
        super().start()
        self.delay(self._round_trip_ms)


class _ComputePair(_OneMachine):
    """It has started once the second machine computes."""

    def __init__(self, job: Job, testbed: Testbed, cores: RoleCpus, layout: PairedCompute) -> None:
        hosts = self._hosts = testbed.enter_first_host()
        address = f"{hosts.first.address}:{_JOIN_PORT}"
        super().__init__(OWN, job, testbed, cores, "--join-listen", address, "--compute", layout.mode)
        self._scratch_folder = testbed.scratch_folder
        self._cable = layout.cable
        words = ["join", address, "--compute", "--device", "cpu", "--threads", str(len(cores.worker))]
        self._guest = dspark_child("the second machine", words, NEVER)

    def start(self) -> None:
        folder = tempfile.mkdtemp(dir=self._scratch_folder)
        stores = pair_stores(Path(folder), allowed=(COMPUTE,))
        for child, store in zip((self.child, self._guest), stores, strict=True):
            child.environment |= _OFFLINE | {FOLDER_VARIABLE: str(store.folder), "HF_ASSETS_CACHE": folder}
        self._hosts.set_cable(self._cable)
        super().start()
        with self._hosts.second.enter(), bound_to(self._cores.worker):
            self._guest.start()
        self._guest.wait_until(self._has_begun, START_TIMEOUT_S)

    def _has_begun(self) -> bool:
        time.sleep(_POLL_S)
        status = self._read_status()
        if status.get("state") in ("lost", "declined"):
            raise UserError(f"the second machine does not compute: {status['note']}")
        return status.get("state") == "computing"

    def _read_status(self) -> dict[str, str]:
        return next(iter(self.facts().get(FACTS_KEY, ())), {})

    def wait_until_idle(self) -> None:
        """Also make sure that the last answer was not that of one machine."""
        super().wait_until_idle()
        if (status := self._read_status()).get("state") != "computing":
            raise UserError(f"the model did not stay split: {status.get('note')}")

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + sum(map(cpu_seconds, process_tree(self._guest.pid)))

    def stop(self) -> None:
        super().stop()
        self._guest.stop()


class _RoutedReplicas(_OneMachine):
    """The first replica, whose `url` is the router's once both replicas are up."""

    def __init__(self, job: Job, testbed: Testbed, cores: RoleCpus) -> None:
        # The option also tells this command from the baseline's, which `Testbed.share` would take for the same server.
        super().__init__(OWN, job, testbed, cores, "--join-listen", "off")
        self._folder = tempfile.mkdtemp(dir=testbed.scratch_folder)
        second_cores = RoleCpus(target=cores.worker, worker=())
        self._second = _OneMachine("the second replica", job, testbed, second_cores, "--join-listen", "off")
        self._secret = {SECRET_VARIABLE: secrets.token_hex()}
        for replica in (self, self._second):
            replica.child.environment |= self._secret
        self._others: list[ChildServer] = [self._second]

    def start(self) -> None:
        super().start()
        self._second.start()
        replicas = dict(enumerate(map(control.as_dspark_url, (self.url, self._second.url))))
        command = [sys.executable, "-P", "-m", *control.arguments(self._folder, "127.0.0.1", 0, replicas)]
        router = PolledServer("the router", command, self._secret)
        self._others.append(router)
        router.start()

        def are_both_up() -> bool:
            time.sleep(_POLL_S)
            return all(backend["is_up"] for backend in control.set_replicas(self._folder, replicas.items())["backends"])

        router.child.wait_until(are_both_up, START_TIMEOUT_S)
        self.url = router.url

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + sum(server.cpu_seconds() for server in self._others)

    def stop(self) -> None:
        for server in reversed(self._others):
            server.stop()
        super().stop()
