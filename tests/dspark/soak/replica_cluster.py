"""The processes of the soak's part `replicas`, which are a cluster that `dspark launch` runs.

client --> router
              |--> the endpoint, a replica that lives to the end --> worker 0
              '--> the lost replica, which the faults hit        --> worker 0
"""

import os
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock
from unittest import mock

import psutil
import yaml

from dspark.app.launcher import state
from dspark.app.launcher.backends import AGENT_MODULE
from dspark.bench.metrics_reading import MetricsReading
from dspark.bench.processes import RestartableProcess
from tests.lab.chaos.cluster import Cluster
from tests.lab.chaos.process_names import ENDPOINT
from tests.lab.proof.target_distribution import checked_dtype
from tests.support.endpoint_view import EndpointView

CLUSTER_NAME = "soak"
SURVIVING_ROLE = "main-0"
LOST_ROLE = "main-1"
HEALTH_DEADLINE_S = 45
"""After this time the launcher kills a frozen replica. With the default, a busy machine could cost the other one."""
DRAIN_S = 3
HOOKS = Path(__file__).with_name("hooks")
SURVIVORS = {ENDPOINT: 1, "worker 0": 0, "router": 2, "launcher": 0, "agent": 0}
"""The open files that a client costs each process."""


def read_replica(role):
    """Return what the launcher has recorded about the replica that consists of this role."""
    return state.ClusterFolder(CLUSTER_NAME).record()["replicas"][role]


def read_pid(role):
    """Return the role's process id, or None between two of its processes."""
    return read_replica(role)["roles"][role]["pid"]


class ReplicasView(EndpointView):
    """The router's URL, with the sum of both replicas' metrics.

    One replica's acceptance would depend on which requests the router happens to give it. The counters keep what the
    lost replica's earlier processes have counted, so they never fall. `lost_pid` is None while it cannot be asked.
    """

    def __init__(self, url):
        super().__init__(url)
        self.surviving = EndpointView(read_replica(SURVIVING_ROLE)["url"])
        self.lost = EndpointView(read_replica(LOST_ROLE)["url"])
        self.lost_pid = read_pid(LOST_ROLE)
        self._lost_counters_by_pid = {}

    def metrics(self):
        series = Counter(self.surviving.metrics().series)
        if pid := self.lost_pid:
            lost_series = self.lost.metrics().series
            counters = {name: value for name, value in lost_series.items() if "_total" in name}
            self._lost_counters_by_pid[pid] = counters
            series.update({name: value for name, value in lost_series.items() if name not in counters})
        for counters in self._lost_counters_by_pid.values():
            series.update(counters)
        return MetricsReading(dict(series))


@dataclass(eq=False, kw_only=True)
class ReplicaCluster(Cluster):
    """A launched cluster, whose `endpoint` is the launcher. `log` has the lines of all its roles."""

    survivor_pids: dict[str, int]
    hook_folder: Path
    log: Path
    lock: Lock = field(default_factory=Lock)

    def name_processes(self):
        if pid := read_pid(LOST_ROLE):
            return {**self.survivor_pids, "lost replica": pid}
        return self.survivor_pids

    def count_moves(self, reason):
        return self.log.read_text().count(f" has moved, because its replica {reason}")


@contextmanager
def running_replicas(options, pair, say):
    """Run the cluster for the duration of the block, with its log in the run's report folder."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dspark-soak-")))
        stack.enter_context(mock.patch.dict(os.environ, XDG_STATE_HOME=str(folder)))
        file = folder / f"{CLUSTER_NAME}.yaml"
        file.write_text(yaml.safe_dump(_describe_cluster(pair, options.concurrency)))
        python_path = os.pathsep.join(filter(None, [str(HOOKS), os.environ.get("PYTHONPATH")]))
        environment = {"PYTHONPATH": python_path, "SOAK_FOLDER": str(folder)}
        command = [sys.executable, "-P", "-m", "dspark.cli", "launch", str(file)]
        log = options.report / "launcher.log"
        launcher = RestartableProcess("launcher", command, "ready: ", log, environment=environment)
        say("launching the router, two replicas and a worker")
        stack.callback(launcher.stop, 60)
        launcher.start()
        url = launcher.wait_ready(900).split()[0]
        record = state.ClusterFolder(CLUSTER_NAME).record
        launcher.wait_until(lambda: launcher.ended(0.1) is None and record().get("state") == "running", 120)
        pids = _find_survivors(launcher)
        yield ReplicaCluster(
            pair, [], launcher, ReplicasView(url), Path(), set(), survivor_pids=pids, hook_folder=folder, log=log
        )


def _describe_cluster(pair, slots):
    replicas = {
        "replicas": 2,
        "slots": slots,
        "prefix_cache_gib": 0.002,  # a larger memory would fill so slowly that it looked like a leak
        "draft_deadline_ms": pair.draft_deadline_ms,
    }
    return {
        "target": pair.target,
        "drafter": str(pair.drafters[0]),
        "dtype": checked_dtype(),
        "threads": 1,
        "max_context": pair.context,
        "deadlines": {"health_s": HEALTH_DEADLINE_S, "host_s": 120, "stop_s": DRAIN_S},
        "router": {"port": 8000},
        "groups": {"main": replicas},
        "workers": {"pool": {"slots": 2 * slots}},
    }


def _find_survivors(launcher):
    (agent,) = (child for child in psutil.Process(launcher.pid).children() if AGENT_MODULE in child.cmdline())
    return {
        ENDPOINT: read_pid(SURVIVING_ROLE),
        "worker 0": read_pid("pool-0"),
        "router": read_pid("router"),
        "launcher": launcher.pid,
        "agent": agent.pid,
    }
