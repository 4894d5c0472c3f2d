"""Repeats metrics under vLLM's names and labels, for the routers, autoscalers and dashboards that look for those."""

from collections.abc import Iterator
from dataclasses import dataclass

from prometheus_client import Metric, generate_latest
from prometheus_client.registry import Collector

from dspark_spark.monitoring.metrics import PREFIX, ServerMetrics

SHARED_NAMES = frozenset(
    {
        "num_requests_running",
        "num_requests_waiting",
        "kv_cache_usage_perc",
        "num_preemptions",
        "prefix_cache_queries",
        "prefix_cache_hits",
        "prompt_tokens",
        "generation_tokens",
        "request_success",
        "request_queue_time_seconds",
        "time_to_first_token_seconds",
        "inter_token_latency_seconds",
        "e2e_request_latency_seconds",
        "spec_decode_num_drafts",
        "spec_decode_num_draft_tokens",
        "spec_decode_num_accepted_tokens",
        "spec_decode_num_accepted_tokens_per_pos",
    }
)
"""The metrics that vLLM has too, without their prefix."""


@dataclass(frozen=True)
class _RenamedMetrics(Collector):
    metrics: ServerMetrics
    model_name: str

    def collect(self) -> Iterator[Metric]:
        labels = {"engine": "0", "model_name": self.model_name}
        for family in self.metrics.collect():
            if family.name.removeprefix(PREFIX) in SHARED_NAMES:
                renamed = Metric(_vllm_name(family.name), family.documentation, family.type)
                for sample in family.samples:
                    renamed.add_sample(_vllm_name(sample.name), sample.labels | labels, sample.value)
                yield renamed


def _vllm_name(name: str) -> str:
    return f"vllm:{name.removeprefix(PREFIX)}"


def render(metrics: ServerMetrics, model_name: str) -> bytes:
    """Return the metrics that vLLM has too, as vLLM would name them, in Prometheus's text format."""
    return generate_latest(_RenamedMetrics(metrics, model_name))
