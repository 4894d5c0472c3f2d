"""Runs routers for tests, always in a network namespace that has nothing but loopback.

The environment variable DSPARK_TEST_HAPROXY chooses another HAProxy than the installed one, by the path of its program.
"""

import csv
import os
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from dspark.app.router import control, program
from dspark.app.router.settings import DEFAULT_SETTINGS
from dspark.errors import UserError
from tests.lab.two_hosts import Machine
from tests.support.processes import wait_until


@contextmanager
def chosen_haproxy():
    """Put the HAProxy that DSPARK_TEST_HAPROXY names first on the PATH for the block."""
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        if chosen := os.environ.get("DSPARK_TEST_HAPROXY"):
            assert os.access(chosen, os.X_OK), f"DSPARK_TEST_HAPROXY: {chosen} is no program"
            Path(folder, "haproxy").symlink_to(Path(chosen).absolute())
            patch.setenv("PATH", folder, prepend=os.pathsep)
        yield


@contextmanager
def private_network():
    """Move this thread, and the threads and processes that it starts, into a new namespace for the block."""
    with ExitStack() as stack:
        stack.enter_context(chosen_haproxy())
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


def haproxy_command(folder, port, urls, settings=DEFAULT_SETTINGS):
    arguments = program.arguments(str(folder), "127.0.0.1", port, dict(enumerate(urls)), settings=settings)
    return [sys.executable, "-m", *arguments]


@contextmanager
def running_router(command, port, ready_route="/health", host="127.0.0.1", stdout=None):
    """Run a router's command, and yield its URL once `ready_route` answers."""
    url = f"http://{host}:{port}"
    deadline = time.monotonic() + 180
    with subprocess.Popen(command, stdout=stdout) as router, httpx.Client(trust_env=False) as client:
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


def await_relay(folder):
    """Wait until streams pass the relay. On a busy machine, a router opens its port before that has started."""

    def is_up():
        rows = csv.DictReader(control.ask(str(folder), "show stat").splitlines())
        relay = next(row for row in rows if (row["# pxname"], row["svname"]) == ("streams", "relay"))
        return relay["status"] == "UP" and relay["check_status"].endswith("L7OK")

    wait_until(is_up, 180)


def write_pair(folder):
    folder.mkdir()
    certificate, key = str(folder / "my cert's $HOME.pem"), str(folder / "key.pem")
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext"
    files = ["-out", certificate, "-keyout", key]
    subprocess.run([*command.split(), "subjectAltName=IP:127.0.0.1", *files], check=True, capture_output=True)
    return certificate, key
