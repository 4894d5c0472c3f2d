"""A pytest plugin that runs the HTTP tests through a router, to show what that router lets pass.

    python -m pytest -p tests.router.in_front --router haproxy tests/spark/http

`smg` and `vllm-router` must be on the PATH to be chosen. Whatever the router, metrics are read from the replica itself.

The release check `http-through-router` uses HAProxy. For another router on your PATH, add its `--router` to that
check's command, which `python -m tests.release --list` prints. The routers get no API key, so smg fails the tests that
have one, and some other failures are only differently worded errors. Both fail on compressed bodies. vllm-router also
fails on `x-api-key`, some image parts and values that its schema refuses. smg fails on coding agents' requests, tools'
images, dspark's errors and its header of ignored fields.
"""

import tempfile
from contextlib import contextmanager

import httpx
import pytest

from tests.router.routers import free_port, haproxy_command, private_network, running_router
from tests.spark.http.interposing import replace_in_conftest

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
    parser.addoption("--router", choices=["haproxy", *OTHER_ROUTERS], default="haproxy")


@contextmanager
def _client_through(router, replica_url):
    def skip_router_for_metrics(request):
        if request.url.path == "/metrics":
            request.url = httpx.URL(f"{replica_url}/metrics")

    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        if router == "haproxy":
            running = running_router(haproxy_command(folder, port, [replica_url]), port)
        else:
            places = f"--port {port} --prometheus-port {free_port()} --worker-urls {replica_url}"
            running = running_router(f"{OTHER_ROUTERS[router]} {THEIR_OPTIONS} {places}".split(), port, "/readiness")
        hooks = {"request": [skip_router_for_metrics]}
        with running as url, ClientThatNamesTheModel(base_url=url, timeout=10, event_hooks=hooks) as client:
            yield client


@pytest.fixture(scope="session", autouse=True)
def router_in_front(pytestconfig):
    router = pytestconfig.getoption("router")
    with private_network(), replace_in_conftest(pytestconfig, "open_client", lambda url: _client_through(router, url)):
        yield
