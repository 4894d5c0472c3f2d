"""A read-only client for a running dspark server's `/metrics` and `/version`, for benchmarks and fault tests."""

import json
from http.client import HTTPException
from typing import Any

from dspark.bench.metrics_reading import MetricsReading
from dspark.process import http_client

READ_TIMEOUT_S = 10.0
FAULT_COUNTERS = (
    "proposal_discards_total",
    "wire_drops_total",
    "worker_reconnects_total",
    "generation_bumps_total",
    "lease_takeovers_total",
)
"""The counters that grow when the server notices a fault of a worker, or of the connection to it."""


def has_series(metrics: MetricsReading, name: str) -> bool:
    return any(series.partition("{")[0] == name for series in metrics.series)


def read_fault_counters(metrics: MetricsReading) -> dict[str, float]:
    """Return the `FAULT_COUNTERS` that are not 0, by their names with labels."""
    return {name: value for name, value in metrics.series.items() if value and name.partition("{")[0] in FAULT_COUNTERS}


class EndpointView:
    """A client of the server at `url` ("http://host:port"). Every method raises OSError if it does not answer."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._base_url = http_client.to_base_url(url)

    def metrics(self) -> MetricsReading:
        return MetricsReading.parse(self._get("/metrics"))

    def model(self) -> str:
        return str(json.loads(self._get("/v1/models"))["data"][0]["id"])

    def facts(self) -> dict[str, Any]:
        """Return the object `engine` of `/version`."""
        return dict(json.loads(self._get("/version"))["engine"])

    def dtype(self) -> str:
        """Return the dtype in which the target computes."""
        return str(self.facts()["dtype"])

    def workers(self) -> dict[str, dict[str, Any]]:
        """Return the state, the slots in use (leases) and the last error of each worker, by address."""
        return {worker["address"]: worker for worker in self.facts().get("workers") or ()}

    def state(self, address: str) -> str:
        """Return the state of a worker, or "gone" if the endpoint does not know it."""
        return str(self.workers().get(address, {"state": "gone"})["state"])

    def _get(self, path: str) -> str:
        try:
            with http_client.request(self._base_url + path, timeout_s=READ_TIMEOUT_S) as response:
                return response.read().decode()
        except HTTPException as error:  # a fault has ended the process in the middle of its answer
            raise OSError(f"{self.url}{path} broke off its answer: {error!r}") from None
