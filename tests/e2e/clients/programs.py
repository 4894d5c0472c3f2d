"""Starts dspark for a third-party client, and finds that client's program."""

import json
import os
import socket
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from tests.support.processes import child, wait_until

DSPARK_URL = "http://127.0.0.1:8000"
"""The address in the guides. Its port is free, because the tests have a network namespace of their own."""
TIMEOUT_S = 900


def find_client(variable):
    """Return the program that the environment variable names. Skip the test where it could reach a network."""
    if not os.environ.get(variable):
        pytest.skip(f"{variable} is not set")
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.skip("third-party clients run only in a network namespace that has nothing but loopback")
    return Path(os.environ[variable]).absolute()


def make_environment(home):
    """Return an environment in which a client finds none of the user's files, keys or proxies."""
    return {"HOME": str(home), "TMPDIR": str(home), "PATH": os.environ["PATH"], "LANG": "C.UTF-8"}


class Server:
    """A running `dspark serve`, whose access log shows what a client has really asked for."""

    def __init__(self, process):
        self.process = process

    def read_requests(self, path):
        """Return the access log's records of the finished requests to `path`."""
        records = [json.loads(line) for line in list(self.process.lines) if line.startswith("{")]
        return [record for record in records if record.get("path") == path]

    def read_generations(self):
        """Return the records of chat requests that have token counts."""
        return [record for record in self.read_requests("/v1/chat/completions") if "prompt_tokens" in record]

    def wait_for_generations(self, count):
        """Return the records of chat requests once there are `count`, since each is logged after its answer."""
        wait_until(lambda: len(self.read_generations()) >= count)
        return self.read_generations()


@contextmanager
def run_server(*options):
    """Run `dspark serve` on one thread, which leaves a core to the client. pytest shows its log if a test fails."""
    with child("serve", *options, "--threads", "1", "--access-log", "--log-format", "json") as process:
        try:
            wait_until(lambda: process.process.poll() is not None or is_ready(DSPARK_URL + "/ready"), TIMEOUT_S, 1)
            assert process.process.poll() is None
            yield Server(process)
        finally:
            print("\n".join(process.lines))


def is_ready(url):
    try:
        return httpx.get(url, trust_env=False).is_success
    except httpx.TransportError:
        return False
