"""A pytest plugin that runs the HTTP tests of a single server through the gateway.

    python -m pytest -p tests.lab.differential.gateway_in_front tests/spark/http

The gateway's routes, guards, catalog, pool and forwarding are the product's, and so is the guard of the model server.
Only the child process is replaced, by a thread, because the tests script its engine. `NOT_APPLICABLE` lists the tests
that are left out.
"""

import asyncio
import json
import secrets
import signal
from collections import Counter
from contextlib import contextmanager, suppress
from copy import replace
from unittest import mock
from urllib.parse import parse_qs

import pytest

from dspark.app.multi_model import forwarding, gateway_link, routes
from dspark.app.multi_model.cards import FixedContexts
from dspark.app.multi_model.catalog import ModelCatalog
from dspark.app.multi_model.discovery import ModelDiscovery
from dspark.app.multi_model.model_server import DESCRIBING_PATHS
from dspark.app.multi_model.options import ACCESS_OPTIONS, ModelSection, MultiModelOptions
from dspark.app.multi_model.pool import ModelPool
from dspark.startup.settings import HttpOptions
from tests.lab.differential.serving.model_files import SHORT_CONTEXT_TOKENS, build_files
from tests.spark.http.conftest import ScriptedEngine, serve_in_thread
from tests.spark.http.interposing import replace_in_conftest

MODEL_NAME = ScriptedEngine.model_name
FETCH_TIMEOUT_S = 60

_OWN_PROCESS = "it starts a single server of its own; `serving/` sends signals to real gateways"
_MODEL_IS_NO_NAME = "the gateway refuses a `model` that is no string with the same status, but as a missing one"
NOT_APPLICABLE = {
    "test_a_body_is_held_once_and_freed_with_its_answer": "it measures the process, which here holds both servers",
    "test_models_are_listed": "the gateway's card of an alias has the model's main name as its id",
    "test_wrong_types_and_ranges[model-5-model-/v1/chat/completions]": _MODEL_IS_NO_NAME,
    "test_wrong_types_and_ranges[model-5-model-/v1/completions]": _MODEL_IS_NO_NAME,
    "test_a_wrong_type_is_answered_with_what_is_allowed[model]": _MODEL_IS_NO_NAME,
    "test_the_document_describes_the_routes_and_its_examples_run": "a gateway documents /infill for any model",
    "test_health_and_ready_fail_once_the_engine_has_stopped": "a gateway stays healthy when one model fails",
    "test_first_signal_lets_running_requests_finish": _OWN_PROCESS,
    "test_second_signal_does_not_wait_and_leaves_one_line": _OWN_PROCESS,
}
"""The tests that cannot hold for a gateway, each with its reason. A name without parameters stands for all of them."""

counts = Counter()


class ModelServerInThread:
    """Stands for a `ModelServer` whose `endpoint_server` already listens at `address`."""

    is_serving = True
    is_stalled = False
    was_terminated = False
    uses_vram = False

    def __init__(self, model, address, endpoint_server):
        self.model = model
        self.address = address
        self.endpoint_server = endpoint_server
        self.card = {}
        self.descriptions = {}
        self.ended = asyncio.get_running_loop().create_future()

    async def fits_beside(self, others):
        return True

    async def load(self):
        self.card = json.loads(await forwarding.fetch(self.address, "/v1/models", FETCH_TIMEOUT_S))["data"][0]
        with suppress(OSError):
            for path in DESCRIBING_PATHS:
                self.descriptions[path] = await forwarding.fetch(self.address, path, FETCH_TIMEOUT_S)

    def stop(self):
        self.is_serving = False
        for _ in range(2):  # the second signal ends the drain, as the end of a child's input does
            self.endpoint_server.handle_exit(signal.SIGTERM, None)
        self.ended.set_result(None)


def guard_as_model_server(app, secret):
    """Return what a model server would serve for `app`. It checks the secret, and takes the key's id."""
    gateway = gateway_link.GatewayLink.__new__(gateway_link.GatewayLink)  # its constructor takes over standard input
    gateway._http = HttpOptions()
    gateway._input = mock.Mock()
    gateway._secret = secret.encode()
    with mock.patch("dspark_spark.http.EndpointServer") as server, mock.patch.object(gateway_link, "link"):
        gateway.serve(app, is_alive=lambda: True, on_signal=lambda: None)
    return server.call_args.args[0]


def build_gateway(settings, model_folder, start_model_server):
    """Return a gateway whose only model is loaded before the first request, and is meant unless one names another."""
    options = MultiModelOptions()
    section = ModelSection(MODEL_NAME, str(model_folder), settings.model_aliases)
    pool = ModelPool(options, start_model_server)
    catalog = ModelCatalog(ModelDiscovery(options, [section]), pool)
    gateway = routes.build_app(catalog, pool, settings, FixedContexts(), has_page=False)

    async def answer_with_default_model(scope, receive, send):
        counts["requests"] += 1
        if not pool.models:
            async with pool.use(await catalog.look_up(MODEL_NAME)):
                pass
        # Most tests leave `model` out, which a gateway refuses. A name in the body comes before this one.
        if b"model" not in parse_qs(scope["query_string"]):
            scope["query_string"] += f"&model={MODEL_NAME}".encode()
        await gateway(scope, receive, send)

    return answer_with_default_model


@pytest.fixture(scope="session", autouse=True)
def gateway_in_front(pytestconfig, tmp_path_factory):
    model_folder = tmp_path_factory.mktemp("listed-model")  # the gateway offers only what it finds on disk
    for name, content in build_files("a", SHORT_CONTEXT_TOKENS).items():
        (model_folder / name).write_bytes(content)

    @contextmanager
    def start_servers(build_model_app, settings, limits):
        secret = secrets.token_urlsafe()
        model_app = build_model_app(replace(settings, http=replace(settings.http, **dict.fromkeys(ACCESS_OPTIONS))))
        with serve_in_thread(guard_as_model_server(model_app, secret)) as (model_port, model_server):
            address = forwarding.ModelServerAddress(model_port, secret)
            gateway = build_gateway(settings, model_folder, lambda one: ModelServerInThread(one, address, model_server))
            with serve_in_thread(gateway, limits) as port_and_server:
                yield port_and_server

    with replace_in_conftest(pytestconfig, "start_server", start_servers):
        yield


def pytest_collection_modifyitems(config, items):
    """Deselect the tests that do not apply. A skip would look like a test that lacks something."""
    left_out = [item for item in items if {item.name, item.originalname} & set(NOT_APPLICABLE)]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(f"{counts['requests']} requests went through the gateway")
