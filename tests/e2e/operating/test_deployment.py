"""What an operator sees of real processes: routes, commands, traces, and the files for Prometheus and Grafana."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import yaml

from dspark.app.diagnostics import pool_table
from dspark.app.router.metrics import RouterMetrics
from dspark.app.router.scheduler import RouterScheduler
from dspark.bench.metrics_reading import MetricsReading
from dspark.errors import UserError
from dspark.startup.settings import WorkerHttp
from dspark_spark import ui
from dspark_workers import health
from tests.e2e.operating.conftest import spark_arguments
from tests.support.pool_helpers import start
from tests.support.processes import child
from tests.support.rig import build_pool_rig

pytestmark = pytest.mark.system

MONITORING = Path(__file__).parents[3] / "deploy" / "monitoring"


def dspark(*arguments):
    done = subprocess.run([sys.executable, "-m", "dspark.cli", *map(str, arguments)], capture_output=True, text=True)
    return done.returncode, json.loads(done.stdout) if done.stdout else done.stderr


@pytest.fixture(scope="module")
def answer(deployment):
    body = {"model": "target", "prompt": [3, 14, 15], "max_tokens": 40, "ignore_eos": True, "temperature": 1, "seed": 1}
    return deployment.client.post("/v1/completions", json=body).json()


def test_worker_trace_and_answer_count_the_same_rounds(deployment, answer):
    metrics = MetricsReading.parse(httpx.get(f"{deployment.worker_url}/metrics").text)
    slices = [one for one in deployment.client.get("/trace").json()["traceEvents"] if one["ph"] == "X"]
    rounds = [one for one in slices if one["name"] == "round"]
    drafted = sum(one["name"] == "drafter" for one in slices)
    assert metrics.total("worker_rounds_total") == drafted == answer["speculation"]["rounds"] > 0
    assert sum(one["args"]["accepted"] for one in rounds) == answer["speculation"]["accepted"]
    (worker,) = deployment.client.get("/ready").json()["engine"]["workers"]
    assert {name: worker[name] for name in ("verified", "accepted")} == answer["speculation"]["from_workers"]
    assert 2 * sum(one["dur"] for one in rounds) == sum(one["dur"] for one in slices)
    assert deployment.spark.wait_for(r"(http\.access)")


def test_version_status_and_check_name_the_same_worker(deployment, packed_pair):
    own = httpx.get(f"{deployment.worker_url}/version").json()
    facts = pool_table.fetch(deployment.url, {"authorization": deployment.client.headers["authorization"]})
    with pytest.raises(UserError, match="is ready, and shows more only with an API key: give"):
        pool_table.fetch(deployment.url)
    models = ["--target", packed_pair.target, "--drafter", packed_pair.drafter]
    code, checked = dspark("check", deployment.address, "--json", "--timeout", 60, *models)
    assert (code, checked["epoch"], facts["workers"][0]["epoch"]) == (0, own["epoch"], own["epoch"])
    assert own["verifiers"][0]["host"] == "127.0.0.1"
    assert pool_table.render(facts).splitlines()[1].split()[:5] == [deployment.address, "up", "0", "of", "4"]
    assert pool_table.is_healthy(facts)
    assert not pool_table.is_healthy(facts | {"alarms": {"pool_degraded": "why"}})
    with pytest.raises(UserError, match="is not a dspark endpoint"):
        pool_table.fetch(deployment.worker_url)


def test_check_tells_a_failure_from_a_wrong_option(deployment):
    assert dspark("check", f"plain+{deployment.address}", "--json", "--timeout", 0.1)[0] == 1
    assert dspark("check", "no address")[0] == 2


def test_only_the_pages_static_files_need_no_key(deployment):
    paths = (*ui.FILES, "/ui/state", "/trace")
    assert [httpx.get(deployment.url + path).status_code for path in paths] == [200] * len(ui.FILES) + [401] * 2
    assert [deployment.client.get(path).status_code for path in paths] == [200] * len(paths)


@pytest.mark.slow
def test_no_ui_leaves_the_trace(deployment, packed_pair):
    with child(*spark_arguments(packed_pair, deployment.address), "--no-ui") as spark:
        url = spark.wait_for(r"ready: (http\S+)")
        assert [httpx.get(url + path).status_code for path in ("/", "/ui/state", "/trace")] == [404, 404, 200]


def test_a_workers_routes_follow_its_life(parts):
    rig, seen = build_pool_rig(parts, 1), health.WorkerHealth(4)

    def codes():
        return [seen.answer(path)[0] for path in ("/health", "/ready")]

    assert codes() == [200, 503]
    start(rig, 3)
    seen.worker = rig.wire.worker
    assert codes() == [200, 200]
    assert b'slots_used{verifier="local"} 3.0' in seen.answer("/metrics")[2]
    seen.is_draining = True
    assert codes() == [200, 503]
    seen.watchdog.is_hung = True
    assert codes() == [503, 503]


def test_a_taken_health_port_names_the_option(deployment):
    taken = httpx.URL(deployment.worker_url).port
    with (
        pytest.raises(UserError, match=f"--http-port {taken}"),
        health.serve_health(health.WorkerHealth(1), WorkerHttp(http_port=taken)),
    ):
        pass


@pytest.mark.parametrize("name", ["dashboard.json", "alerts.yml"])
def test_monitoring_files_name_series_that_exist(deployment, answer, name):
    pages = deployment.client.get("/metrics").text + httpx.get(f"{deployment.worker_url}/metrics").text
    pages += RouterMetrics(lambda: {"": RouterScheduler(print)}).render().decode()
    series = re.compile(r"(?:dspark:|process_)\w+")
    assert set() < set(series.findall((MONITORING / name).read_text())) <= set(series.findall(pages))


def test_prometheus_yml_still_scrapes_one_verifier_and_one_worker():
    """Users of earlier releases start Prometheus with this file of their checkout."""
    jobs = yaml.safe_load((MONITORING / "prometheus.yml").read_text())["scrape_configs"]
    assert {job["job_name"]: job["static_configs"] for job in jobs} == {
        "dspark": [{"targets": ["127.0.0.1:8000"]}],
        "dspark-worker": [{"targets": ["127.0.0.1:7778"]}],
    }


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="no promtool here")
def test_prometheus_fires_every_alert():
    subprocess.run(["promtool", "check", "config", *MONITORING.glob("prometheus*.yml")], check=True)
    subprocess.run(["promtool", "test", "rules", Path(__file__).with_name("alert_cases.yml")], check=True)


@pytest.mark.expensive
def test_a_short_soak_samples_both_roles_and_does_not_pass(deployment, tmp_path):
    options = ["--url", deployment.url, "--worker-url", deployment.worker_url, "--report", tmp_path, "--json"]
    code, result = dspark("soak", *options, "--hours", 0.0002, "--max-tokens", 8, "--api-key-file", deployment.key_file)
    assert (code, result["failed"]) == (1, 0)
    assert sum("too short" in problem for problem in result["problems"]) == 2
    assert min(result["lines"][f"MiB of {deployment.worker_url}"]) > 10
    sample = json.loads((tmp_path / "samples.ndjson").read_text().splitlines()[0])
    assert all(sample["memory_kib"][url] != resident_kib for url, resident_kib in sample["rss_kib"].items())
    assert json.loads((tmp_path / "result.json").read_text()) == result
