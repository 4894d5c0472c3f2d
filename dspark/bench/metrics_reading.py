"""Parses the page `/metrics` of a dspark server, for the benchmarks and `dspark soak`."""

from dataclasses import dataclass

_PREFIX = "dspark:"


@dataclass(frozen=True)
class MetricsReading:
    """One reading of `/metrics`. `series` maps each full series name, without dspark's prefix, to its value."""

    series: dict[str, float]

    @staticmethod
    def parse(page: str) -> MetricsReading:
        """Parse Prometheus' text format. Raises ValueError for any other text."""
        lines = (line.rpartition(" ") for line in page.splitlines() if not line.startswith("#"))
        return MetricsReading({name.removeprefix(_PREFIX): float(value) for name, _, value in lines if name})

    def total(self, name: str, /, **labels: str) -> float:
        """Return the sum of the series called `name` that have these `labels`, or 0 if there are none."""
        label_filters = [f'{label}="{value}"' for label, value in labels.items()]
        return sum(
            value
            for series, value in self.series.items()
            if series.partition("{")[0] == name and all(label in series for label in label_filters)
        )
