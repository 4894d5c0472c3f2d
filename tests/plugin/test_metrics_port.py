"""The plugin's own port for metrics takes the keys of vLLM's guard."""

import httpx
from prometheus_client.core import GaugeMetricFamily

from dspark_vllm import metrics_relay, options
from tests.dspark.app.router.routers import free_port

KEY = "a" * 32


class Series:
    engine = 0

    def collect(self):
        yield GaugeMetricFamily("dspark:example", "", 1)


def test_no_path_shows_the_series_without_the_key(monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    port = free_port()
    settings = options.parse({"workers": "tcp://127.0.0.1:1", "metrics_port": port})
    with (
        metrics_relay.serve_series(Series(), settings),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=120) as client,
    ):
        assert [client.get(path).status_code for path in ("/metrics", "/", "/health")] == [401, 401, 404]
        assert "dspark:example 1.0" in client.get("/metrics", headers={"Authorization": f"Bearer {KEY}"}).text
