"""Real HTTP servers of replicas, with scripted engines that have slots, behind the router's own process."""

import asyncio
import http.client
import json
import os
import socket
import subprocess
import threading
from contextlib import closing

import httpx

from dspark.app.router import control
from dspark_spark.http import build_app
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.dspark.app.router.routers import ENVIRONMENT, SECRET, free_port, router_command
from tests.spark.http.conftest import EOS, ByteChatTokenizer, ScriptedEngine, serve_in_thread
from tests.support.processes import wait_until
from tests.support.settings import endpoint_settings

CHAT = "/v1/chat/completions"
TEXT = "/v1/completions"
HELD = "held"
"""The prompt whose answer waits for `Cluster.released` after its first token."""


class Replica:
    """Answers every prompt with its own number. A test may set `fault` to an ASGI application for its POSTs."""

    def __init__(self, number, stack, released, slots, **settings):
        self.engine = ScriptedEngine()
        self.engine.script = [b"%d" % number, (EOS,)]
        self.engine.scripts = {HELD: [b"%d" % number, released, (EOS,)]}
        self.facts = {}
        self.engine.describe = lambda: {"load": {"slots": slots, "running": self.engine.running}, **self.facts}
        self.fault = None
        self.is_frozen = False
        self.posts = []
        settings = endpoint_settings(router_secret=SECRET, **settings)
        self._app = build_app(self.engine, ByteChatTokenizer(), ServerMetrics(3), settings)
        self.port, self.server = stack.enter_context(serve_in_thread(self._answer, router_secret=SECRET))
        self.url = f"dspark://127.0.0.1:{self.port}"

    async def _answer(self, scope, receive, send):
        while self.is_frozen:
            await asyncio.sleep(0.01)
        is_post = scope["method"] == "POST"
        if is_post:
            self.posts.append(dict(scope["headers"]))
        await (self.fault if is_post and self.fault else self._app)(scope, receive, send)


async def die(scope, receive, send):
    """Break off in the head of an answer. After no byte at all, the router would try whether the port still listens."""
    receive.__self__.transport.write(b"HTTP")
    receive.__self__.transport.close()
    while (await receive())["type"] != "http.disconnect":
        pass


class Cluster:
    """Two replicas, and a router that a test starts."""

    def __init__(self, folder, stack, slots=2, **settings):
        self.folder = folder
        self.stack = stack
        self.released = threading.Event()
        self.replicas = [Replica(number, stack, self.released, slots, **settings) for number in range(2)]
        self.urls = [replica.url for replica in self.replicas]
        self.port = free_port()
        limits = httpx.Limits(max_connections=None)
        self.client = httpx.Client(
            base_url=f"http://127.0.0.1:{self.port}", timeout=120, limits=limits, trust_env=False
        )
        stack.enter_context(self.client)
        stack.callback(self.released.set)

    def spawn(self, *options, prefix=(), **variables):
        command = [*prefix, *router_command(self.folder, self.port, self.urls, *options)]
        with (self.folder / "log").open("a") as log:
            router = subprocess.Popen(command, env=os.environ | ENVIRONMENT | variables, stderr=log)
        self.stack.enter_context(router)
        self.stack.callback(router.kill)
        return router

    def start(self, *options, **keywords):
        """Start a router, and return its process once it answers."""
        router = self.spawn(*options, **keywords)
        wait_until(lambda: router.poll() is not None or control.find_pid(str(self.folder)) == router.pid, 120)
        assert router.poll() is None, self.log
        return router

    @property
    def log(self):
        return (self.folder / "log").read_text()

    @property
    def status(self):
        return control.read_status(str(self.folder))

    def use(self, *numbers):
        return control.set_replicas(str(self.folder), [(number, self.urls[number]) for number in numbers])

    def ask(self, prompt="a", headers=None):
        """Return the number of the replica that answers."""
        answer = self.client.post(TEXT, json={"prompt": prompt}, headers=headers).raise_for_status()
        return int(answer.json()["choices"][0]["text"])

    def send(self, path=TEXT, headers=None, **fields):
        """Send a request, and return its connection without waiting for the answer."""
        connection = self.stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)))
        connection.request("POST", path, json.dumps(fields), {"content-type": "application/json", **(headers or {})})
        return connection

    def hold(self, count=1, **options):
        """Open streams that keep their slots, and return their answers."""
        return [self.send(prompt=HELD, stream=True, **options).getresponse() for _ in range(count)]

    def connect(self, data=b""):
        connection = self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port), timeout=120))
        connection.sendall(data)
        return connection


def read_error(connection):
    """Return the status and the code of the error on a plain socket."""
    answer = http.client.HTTPResponse(connection)
    answer.begin()
    return answer.status, json.load(answer)["error"]["code"]
