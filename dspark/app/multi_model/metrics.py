"""The /metrics of a multi-model server about its `ModelPool`, which loads and unloads the models on request."""

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from dspark.app.multi_model.pool import ModelPool
from dspark_spark.monitoring.metrics import PREFIX

LABEL = "model_name"


def describe_pool(pool: ModelPool) -> list[Metric]:
    """Return the pool's own series, for each model that has been requested."""
    loaded = GaugeMetricFamily(f"{PREFIX}model_loaded", "1 while the model is loaded", labels=[LABEL])
    waiting = GaugeMetricFamily(f"{PREFIX}model_requests_waiting", "Requests waiting for a load", labels=[LABEL])
    loads = CounterMetricFamily(f"{PREFIX}model_loads", "Completed loads of the model", labels=[LABEL])
    failures = CounterMetricFamily(f"{PREFIX}model_failures", "Failed loads and crashes of the model", labels=[LABEL])
    for name, model in pool.models.items():
        loaded.add_metric([name], 1 if model.ready_server else 0)
        waiting.add_metric([name], len(model.waiting))
        loads.add_metric([name], model.load_count)
        failures.add_metric([name], model.failure_count)
    return [loaded, waiting, loads, failures]
