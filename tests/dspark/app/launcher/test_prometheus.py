"""The files of `deploy/monitoring` in a real Prometheus, against a real cluster that grows and loses a stream."""

import json
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

from dspark.app.launcher import state
from dspark.app.router.control import TARGETS_FILE
from dspark.app.router.loss_guard import MAX_CRASHES
from tests.dspark.app.launcher.conftest import PATIENCE_S
from tests.dspark.app.router.long_streams import METRICS_PORT, count_moves, list_busy_replicas, stream_completion
from tests.dspark.app.router.routers import private_network
from tests.support.processes import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("prometheus"), reason="no Prometheus here")]

MONITORING = Path(__file__).parents[4] / "deploy" / "monitoring"
CLUSTER = {"max_context": 8192, "router": {"port": 8000, "metrics_port": METRICS_PORT}, "workers": {"pool": {}}}
RARE_SERIES = (
    "dspark:pool_gain_ratio",
    "dspark:proposal_discards_total",
    "dspark:target_only_steps_total",
    "dspark:worker_refusals_total",
)
"""These exist only once their event has occurred."""


class Prometheus:
    """A server with the shipped configuration, in which only the intervals are shorter."""

    def __init__(self, folder, stack, client):
        self._client = client
        shutil.copytree(MONITORING, folder)
        config = folder / "prometheus-cluster.yml"
        config.write_text(config.read_text().replace("_interval: 15s", "_interval: 1s"))
        command = ["prometheus", f"--config.file={config}", "--web.listen-address=127.0.0.1:9090", "--log.level=warn"]
        process = stack.enter_context(subprocess.Popen([*command, f"--storage.tsdb.path={folder / 'data'}"]))
        stack.callback(process.kill)
        wait_until(self._is_ready, PATIENCE_S)

    def get(self, route, **parameters):
        return self._client.get(f"http://127.0.0.1:9090/api/v1/{route}", params=parameters).raise_for_status().json()

    def query(self, expression):
        return self.get("query", query=expression)["data"]["result"]

    def list_targets(self):
        targets = self.get("targets", state="active")["data"]["activeTargets"]
        return {(one["labels"]["job"], one["labels"]["instance"], one["health"]) for one in targets}

    def list_firing(self):
        return [one["labels"] for one in self.get("alerts")["data"]["alerts"] if one["state"] == "firing"]

    def _is_ready(self):
        with suppress(httpx.HTTPError):
            return self.get("query", query="1")
        return False


def list_expected_targets(user):
    jobs = {"main": "dspark", "pool": "dspark-worker"}
    replicas = [one for one in user.record()["replicas"].values() if one["service"] in jobs]
    roles = {(jobs[one["service"]], urlsplit(one["url"]).netloc, "up") for one in replicas}
    return roles | {("dspark-router", f"127.0.0.1:{METRICS_PORT}", "up")}


def list_dashboard_queries():
    """Return the queries as Grafana sends them while all instances are chosen."""
    dashboard = json.loads((MONITORING / "dashboard.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())]
    variables = [one for one in dashboard["templating"]["list"] if one["type"] == "query"]
    queries += [re.fullmatch(r"label_values\((.*), instance\)", one["query"])[1] for one in variables]
    names = "|".join(one["name"] for one in variables)
    return [re.sub(rf"\$({names})", ".*", query.replace("$__rate_interval", "5m")) for query in queries]


def list_rule_selectors(prometheus):
    """Return the series that the rules read, with their conditions on labels."""
    rules = [rule for group in prometheus.get("rules")["data"]["groups"] for rule in group["rules"]]
    assert [rule for rule in rules if rule["health"] != "ok"] == []
    selector = re.compile(r"(?:dspark:\w+|\bup\b)(?:\{[^}]*\})?")
    return [found for rule in rules for found in selector.findall(rule["query"])]


def lose_a_stream(user, client):
    """Kill every replica that runs one stream, until the router takes that stream for the cause."""
    # A replica's last report may still show an earlier request, and killing that replica would move no stream.
    wait_until(lambda: not list_busy_replicas(user), PATIENCE_S)
    with ThreadPoolExecutor(1) as thread:
        stream = thread.submit(stream_completion, client, 8000, n=64, dspark_speculate=False)
        for crash_count in range(MAX_CRASHES + 1):
            wait_until(lambda count=crash_count: sum(count_moves(client).values()) >= count, PATIENCE_S)
            wait_until(lambda: list_busy_replicas(user) or stream.done(), PATIENCE_S)
            for name in list_busy_replicas(user):
                restarts = user.replica(name)["restarts"]
                user.process(name).kill()
                user.await_restart(restarts + 1, name)
        assert "replica_lost" in stream.result().error


def test_prometheus_follows_a_cluster_and_alerts_of_a_lost_stream(user, tmp_path):
    with private_network(), ExitStack() as stack:
        client = stack.enter_context(httpx.Client(timeout=PATIENCE_S, trust_env=False))
        launcher = user.launch(groups={"main": {"replicas": 1}}, **CLUSTER)
        prometheus = Prometheus(tmp_path / "prometheus", stack, client)
        wait_until(lambda: prometheus.list_targets() == list_expected_targets(user), PATIENCE_S)

        file = user.write(groups={"main": {"replicas": 2}}, **CLUSTER)
        subprocess.run([sys.executable, "-m", "dspark.cli", "apply", file], check=True)
        wait_until(lambda: prometheus.list_targets() == list_expected_targets(user), PATIENCE_S)
        assert len(prometheus.list_targets()) == 4

        assert stream_completion(client, 100).error is None
        queries = [*list_dashboard_queries(), *list_rule_selectors(prometheus)]
        for query in queries:
            if any(name in query for name in RARE_SERIES):
                prometheus.query(query)
            else:
                print(f"waiting for data of {query}")
                wait_until(lambda query=query: prometheus.query(query), 60)
        assert prometheus.list_firing() == []

        lose_a_stream(user, client)
        wait_until(lambda: any(one["alertname"] == "DsparkStreamsLost" for one in prometheus.list_firing()), PATIENCE_S)
        print(f"{len(queries)} queries have run; firing: {prometheus.list_firing()}")

        launcher.terminate()
        launcher.wait()
        assert json.loads((state.ClusterFolder("test").path / TARGETS_FILE).read_text()) == []
