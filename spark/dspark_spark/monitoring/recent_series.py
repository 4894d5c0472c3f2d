"""Carries the summary of recent decoding through Prometheus's text format, the only way out of a vLLM server."""

from collections.abc import Iterator

from msgspec import structs
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families

from dspark_spark.monitoring.recent_decoding import DecodeSummary

PREFIX = "dspark:recent_"


def to_series(summary: DecodeSummary) -> Iterator[GaugeMetricFamily]:
    """Yield a gauge for each field."""
    for name, value in structs.asdict(summary).items():
        yield GaugeMetricFamily(PREFIX + name, "A total of the last seconds of decoding, for `dspark status`", value)


def parse(text: str) -> DecodeSummary:
    """Return the summary of all engines in a page of metrics. Raises ValueError."""
    totals = structs.asdict(DecodeSummary())
    for family in text_string_to_metric_families(text):
        if (name := family.name.removeprefix(PREFIX)) in totals:
            combine = max if name == "end_timestamp_s" else sum
            totals[name] = combine([totals[name], *(sample.value for sample in family.samples)])
    return DecodeSummary(**totals)
