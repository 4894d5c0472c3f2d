"""The soak judges acceptance by the sum of two replicas' metrics, of which one starts from zero again and again."""

from types import SimpleNamespace

from dspark.bench.metrics_reading import MetricsReading
from tests.dspark.soak import replica_cluster


def reporting(tokens, running):
    series = {'generation_tokens_total{model="tiny"}': tokens, "num_requests_running": running}
    return SimpleNamespace(metrics=lambda: MetricsReading(series))


def test_counters_outlive_a_lost_replica_and_gauges_do_not(monkeypatch):
    monkeypatch.setattr(replica_cluster, "read_replica", lambda role: {"url": "http://127.0.0.1:1"})
    monkeypatch.setattr(replica_cluster, "read_pid", lambda role: 100)
    view = replica_cluster.ReplicasView("http://127.0.0.1:1")
    view.surviving = reporting(tokens=10, running=1)

    def read():
        metrics = view.metrics()
        return metrics.total("generation_tokens_total"), metrics.total("num_requests_running")

    view.lost = reporting(tokens=5, running=2)
    assert read() == read() == (15, 3)
    view.lost_pid = None
    assert read() == (15, 1)
    view.lost_pid = 101
    view.lost = reporting(tokens=2, running=0)
    assert read() == (17, 1)
