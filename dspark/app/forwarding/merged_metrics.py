"""Merges the metrics of several servers into one page, with labels that tell them apart."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from prometheus_client import generate_latest
from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families


@dataclass(frozen=True, slots=True)
class _Collector:
    families: Iterable[Metric]

    def collect(self) -> Iterable[Metric]:
        return self.families


def render(own_families: Iterable[Metric], pages: Iterable[tuple[Mapping[str, str], bytes]]) -> bytes:
    """Return one Prometheus page with `own_families` and the pages of other servers.

    `pages` has each server's labels and its page. The pages are parsed and not just concatenated,
    because the format requires all samples of a metric to be adjacent.
    """
    merged = {family.name: family for family in own_families}
    for labels, text in pages:
        for family in text_string_to_metric_families(text.decode()):
            group = merged.setdefault(family.name, Metric(family.name, family.documentation, family.type))
            group.samples += [sample._replace(labels={**sample.labels, **labels}) for sample in family.samples]
    return generate_latest(_Collector(merged.values()))
