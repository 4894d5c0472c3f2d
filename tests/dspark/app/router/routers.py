"""Runs routers for tests: as a process, or in a thread."""

import asyncio
import os
import queue
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress

import httpx
import pytest

from dspark.app.router import control, routes
from dspark.app.router.models import RouterModels
from dspark_spark.http import EndpointServer
from dspark_spark.requests.router_protocol import SECRET_VARIABLE
from tests.lab.two_hosts import Machine

SECRET = "the secret of the tests' routers"
ENVIRONMENT = {SECRET_VARIABLE: SECRET}


@contextmanager
def private_network():
    """Move this thread, and the threads and processes that it starts, into a new namespace for the block."""
    with ExitStack() as stack:
        try:
            machine = Machine("127.0.0.1", stack)
            machine.run("ip link set dev lo up")
        except OSError as error:
            pytest.skip(f"needs root and iproute2 for its network namespace: {error}")
        with machine.enter():
            yield machine


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def router_command(folder, port, urls, *options):
    return [sys.executable, "-m", *control.arguments(str(folder), "127.0.0.1", port, dict(enumerate(urls))), *options]


@contextmanager
def running_router(command, port, ready_route="/health"):
    """Run a router's command, and yield its URL and its process once `ready_route` answers."""
    url = f"http://127.0.0.1:{port}"
    deadline = time.monotonic() + 180
    with subprocess.Popen(command, env=os.environ | ENVIRONMENT) as router, httpx.Client(trust_env=False) as client:
        try:
            while True:
                assert router.poll() is None, "the router has ended"
                assert time.monotonic() < deadline, "the router has found no replica"
                with suppress(httpx.TransportError):
                    if client.get(url + ready_route).is_success:
                        break
                time.sleep(0.05)
            yield url, router
        finally:
            router.kill()


@contextmanager
def router_in_thread(urls, settings, limits=None, models=(), **options):
    """Run a router whose `RouterModels` has these `options`, and yield its port, its server and its first fleet."""
    started = queue.Queue()

    async def serve():
        router = RouterModels(SECRET, **options)
        router.set_replicas(enumerate(urls), models)
        await router.wait_for_reports()

        def on_listening(port):
            started.put((port, server, router.fleets[0]))

        app = routes.build_app(router, settings)
        server = EndpointServer(app, "127.0.0.1", 0, on_listening=on_listening, drain_s=2, limits=limits)
        await server.serve()
        router.set_replicas([])
        await asyncio.sleep(0)  # the links close

    thread = threading.Thread(target=lambda: asyncio.run(serve()), daemon=True)
    thread.start()
    port, server, fleet = started.get(timeout=60)
    try:
        yield port, server, fleet
    finally:
        server.should_exit = True
        thread.join(10)


def write_pair(folder):
    folder.mkdir()
    certificate, key = str(folder / "my cert's $HOME.pem"), str(folder / "key.pem")
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext"
    files = ["-out", certificate, "-keyout", key]
    subprocess.run([*command.split(), "subjectAltName=IP:127.0.0.1", *files], check=True, capture_output=True)
    return certificate, key
