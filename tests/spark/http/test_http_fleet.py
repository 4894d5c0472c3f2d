"""What routers and orchestrators need of a model server: a clean end of a drain, and metrics that they know."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dspark.startup.settings import HttpOptions
from dspark_spark.http import EndpointSettings
from dspark_spark.monitoring import vllm_names
from tests.support.processes import wait_until

MESSAGES = [{"role": "user", "content": "hi"}]
STREAMS = [
    ("/v1/chat/completions", {"messages": MESSAGES}, 'data: {"error"'),
    ("/v1/completions", {"prompt": "hi"}, 'data: {"error"'),
    ("/v1/responses", {"input": "hi"}, "event: response.failed"),
    ("/v1/messages", {"messages": MESSAGES, "max_tokens": 9}, "event: error"),
]


def test_requests_that_outlast_the_drain_get_their_apis_error(serve_with):
    with serve_with(EndpointSettings()) as endpoint, ExitStack() as stack, ThreadPoolExecutor() as clients:
        endpoint.engine.script = [b"so far", threading.Event()]
        streams = [
            (stack.enter_context(endpoint.http.stream("POST", path, json=body | {"stream": True})), error_event)
            for path, body, error_event in STREAMS
        ]
        whole_answer = clients.submit(endpoint.chat)
        wait_until(lambda: endpoint.engine.running == len(STREAMS) + 1)
        endpoint.server.handle_exit(signal.SIGTERM, None)
        for stream, error_event in streams:
            before, _, error = stream.read().decode().partition(error_event)
            assert "so far" in before
            assert "shut down before the answer was complete" in error
        assert whole_answer.result().status_code == 503


def test_store_is_accepted_and_the_answer_says_that_nothing_was_stored(endpoint):
    assert endpoint.post("/v1/responses", {"input": "hi", "store": True}).raise_for_status().json()["store"] is False


@pytest.mark.parametrize(("is_public", "status"), [(False, 401), (True, 200)])
def test_public_metrics_open_no_other_route(serve_with, is_public, status):
    with serve_with(EndpointSettings(HttpOptions(api_key=["a long enough key"], public_metrics=is_public))) as endpoint:
        assert endpoint.get("/metrics").status_code == status
        assert endpoint.get("/version").status_code == 401
        assert endpoint.chat().status_code == 401


def test_vllms_names_are_added_only_on_request(serve_with, endpoint):
    assert "vllm:" not in endpoint.get("/metrics").text
    with serve_with(EndpointSettings(HttpOptions(vllm_metrics=True))) as renaming:
        renaming.metrics.set_load(1, 0, kv_cache_usage=0.25)
        names = {family.name for family in text_string_to_metric_families(renaming.get("/metrics").text)}
        assert renaming.sample('vllm:kv_cache_usage_perc{engine="0",model_name="toy"}') == 0.25
        assert renaming.sample("dspark:kv_cache_usage_perc") == 0.25
    assert {name.removeprefix("vllm:") for name in names if name.startswith("vllm:")} == vllm_names.SHARED_NAMES
