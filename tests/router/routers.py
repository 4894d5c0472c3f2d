"""Runs routers for tests, always in a network namespace that has nothing but loopback."""

import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress

import httpx
import pytest

from dspark.app.router import program
from dspark.errors import UserError
from dspark.lab.two_hosts import Machine


@contextmanager
def private_network():
    """Move this thread, and the threads and processes that it starts, into a new namespace for the block."""
    with ExitStack() as stack:
        try:
            program.find()
            machine = Machine("127.0.0.1", stack)
            machine.run("ip link set dev lo up")
        except (UserError, OSError) as error:
            pytest.skip(f"needs a router, and root and iproute2 for its network namespace: {error}")
        with machine.enter():
            yield machine


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def haproxy_command(folder, port, urls):
    return [sys.executable, "-m", *program.arguments(str(folder), "127.0.0.1", port, dict(enumerate(urls)))]


@contextmanager
def running_router(command, port, ready_route="/health", host="127.0.0.1"):
    """Run a router's command, and yield its URL once `ready_route` answers."""
    url = f"http://{host}:{port}"
    deadline = time.monotonic() + 30
    with subprocess.Popen(command) as router, httpx.Client(trust_env=False) as client:
        try:
            while True:
                assert router.poll() is None, "the router has ended"
                assert time.monotonic() < deadline, "the router has found no replica"
                with suppress(httpx.TransportError):
                    if client.get(url + ready_route).is_success:
                        break
                time.sleep(0.05)
            yield url
        finally:
            router.kill()
