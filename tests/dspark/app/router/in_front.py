"""A pytest plugin that runs the HTTP tests through a router, to show what that router lets pass.

    python -m pytest -p tests.dspark.app.router.in_front tests/spark/http

dspark's router gets the test's keys and limits, as its replica does. It moves no stream, since a scripted engine
cannot continue one, and /metrics is that of the one replica.

`--router smg` and `--router vllm-router` take those programs from the PATH instead. They get no API key, so smg fails
the tests that have one, and some other failures are only differently worded errors. Both fail on compressed bodies.
vllm-router also fails on `x-api-key`, some image parts and values that its schema refuses. smg fails on coding agents'
requests, tools' images, dspark's errors and its header of ignored fields.
"""

from contextlib import contextmanager
from copy import replace

import httpx
import pytest

from tests.dspark.app.router.routers import SECRET, free_port, private_network, router_in_thread, running_router
from tests.spark.http.conftest import serve_in_thread
from tests.spark.http.interposing import replace_in_conftest

_NO_REPLICA = "the router takes that replica out, and its 503 has the code `no_replica`"
NOT_APPLICABLE = {
    "test_a_body_is_held_once_and_freed_with_its_answer": "it measures the process, which here holds both servers",
    "test_engine_that_is_dead": _NO_REPLICA,
    "test_health_and_ready_fail_once_the_engine_has_stopped": _NO_REPLICA,
    "test_requests_that_outlast_the_drain_get_their_apis_error": "the router ends Responses with `event: error`",
}
"""The tests that cannot hold behind dspark's router, each with its reason."""

OTHER_ROUTERS = {
    "smg": "smg launch --history-backend none --disable-tokenizer-autoload --disable-load-monitoring",
    "vllm-router": "vllm-router",
}
THEIR_OPTIONS = (
    "--host 127.0.0.1 --prometheus-host 127.0.0.1 --log-level error --disable-retries --disable-circuit-breaker"
)


class ClientThatNamesTheModel(httpx.Client):
    """Most tests leave `model` out. A router that requires it should not fail them all for that one reason."""

    def build_request(self, method, url, *, json=None, **options):
        if isinstance(json, dict):
            json = {"model": "toy"} | json
        return super().build_request(method, url, json=json, **options)


def pytest_addoption(parser):
    parser.addoption("--router", choices=["dspark", *OTHER_ROUTERS], default="dspark")


@contextmanager
def _client_through(router, replica_url):
    def skip_router_for_metrics(request):
        if request.url.path == "/metrics":
            request.url = httpx.URL(f"{replica_url}/metrics")

    port = free_port()
    places = f"--port {port} --prometheus-port {free_port()} --worker-urls {replica_url}"
    running = running_router(f"{OTHER_ROUTERS[router]} {THEIR_OPTIONS} {places}".split(), port, "/readiness")
    hooks = {"request": [skip_router_for_metrics]}
    with running as (url, _), ClientThatNamesTheModel(base_url=url, timeout=10, event_hooks=hooks) as client:
        yield client


@contextmanager
def _start_with_router(build_model_app, settings, limits):
    app = build_model_app(replace(settings, router_secret=SECRET))
    with (
        serve_in_thread(app, router_secret=SECRET) as (replica_port, _),
        router_in_thread([f"dspark://127.0.0.1:{replica_port}"], settings, limits, moves_streams=False) as (
            port,
            server,
            _,
        ),
    ):
        yield port, server


def _open_client(url):
    def name_the_replica(request):
        if request.url.path == "/metrics":
            request.url = request.url.copy_add_param("replica", 0)

    return httpx.Client(base_url=url, timeout=60, trust_env=False, event_hooks={"request": [name_the_replica]})


@pytest.fixture(scope="session", autouse=True)
def router_in_front(pytestconfig):
    router = pytestconfig.getoption("router")
    if router == "dspark":
        with (
            replace_in_conftest(pytestconfig, "start_server", _start_with_router),
            replace_in_conftest(pytestconfig, "open_client", _open_client),
        ):
            yield
        return
    with private_network(), replace_in_conftest(pytestconfig, "open_client", lambda url: _client_through(router, url)):
        yield


def pytest_collection_modifyitems(config, items):
    left_out = [item for item in items if item.originalname in NOT_APPLICABLE]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]
