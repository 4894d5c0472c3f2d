"""The gateway's /metrics: the series of all loaded models with the label `model_name`, and those of the pool."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.parser import text_string_to_metric_families

from dspark.app.multi_model.pool import ModelPool
from dspark_spark.monitoring.metrics import PREFIX

LABEL = "model_name"


@dataclass(frozen=True, slots=True)
class _Collector:
    families: Iterable[Metric]

    def collect(self) -> Iterable[Metric]:
        return self.families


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


def render(pool_families: Iterable[Metric], text_by_model: Mapping[str, bytes]) -> bytes:
    """Merge the models' texts, because Prometheus's format wants all samples of a metric in one group."""
    merged = {family.name: family for family in pool_families}
    for name, text in text_by_model.items():
        for family in text_string_to_metric_families(text.decode()):
            group = merged.setdefault(family.name, Metric(family.name, family.documentation, family.type))
            group.samples += [sample._replace(labels={**sample.labels, LABEL: name}) for sample in family.samples]
    return generate_latest(_Collector(merged.values()))
