"""The `process_*` series that verifiers and workers export."""

from collections.abc import Iterator

import prometheus_client
from prometheus_client.core import GaugeMetricFamily, Metric

from dspark.process.memory.anonymous_memory import METRIC, anonymous_kib


class ProcessCollector(prometheus_client.ProcessCollector):
    """Adds the anonymous memory to Prometheus' usual series. Like those, it exists only on Linux."""

    def collect(self) -> Iterator[Metric]:
        yield from super().collect()
        if size_kib := anonymous_kib():
            yield GaugeMetricFamily(METRIC, "Private memory that no file backs, in RAM or in swap.", 1024 * size_kib)
