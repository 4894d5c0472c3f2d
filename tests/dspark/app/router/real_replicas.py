"""Two real replicas on two hosts behind real routers, without a supervisor, so that a test decides when they return."""

import os
import subprocess
import sys
from contextlib import suppress

import httpx
import psutil

from dspark.app.router import control
from dspark_spark.requests.router_protocol import SECRET_VARIABLE
from tests.dspark.app.launcher.conftest import PATIENCE_S
from tests.dspark.app.router.routers import SECRET, free_port, router_command
from tests.lab.two_hosts import TwoHosts
from tests.support.processes import wait_until


class RealReplicas:
    """Replica 0 shares its host with the routers and the caller. Replica 1 is at the other end of a cable."""

    def __init__(self, folder, stack, arguments):
        self.folder = folder
        self.stack = stack
        self.hosts = TwoHosts(stack)
        stack.enter_context(self.hosts.first.enter())
        self.machines = (self.hosts.first, self.hosts.second)
        self.urls = [f"http://{machine.address}:8000" for machine in self.machines]
        self.routed_urls = list(map(control.as_dspark_url, self.urls))
        self.client = stack.enter_context(httpx.Client(timeout=120, trust_env=False))
        self._arguments = arguments
        self._environment = os.environ | {SECRET_VARIABLE: SECRET, "XDG_STATE_HOME": str(folder)}
        self.replicas = {}
        for number in (0, 1):
            self.start_replica(number)
        wait_until(lambda: all(map(self._is_healthy, self.urls)), PATIENCE_S)

    def start_replica(self, number):
        machine = self.machines[number]
        options = ["--host", machine.address, "--no-api-key", "--threads", "1", "--join-listen", "off"]
        options += self._arguments
        with machine.enter():
            self.replicas[number] = self._start(
                [sys.executable, "-m", "dspark.cli", "serve", *options], f"{number}.log"
            )

    def start_router(self, name="router", urls=None, command=router_command):
        """Start a router whose files and log have this name, and return its URL and its process."""
        (self.folder / name).mkdir()
        port = free_port()
        router = self._start(command(self.folder / name, port, urls or self.routed_urls), f"{name}.log")
        wait_until(lambda: self._is_healthy(f"http://127.0.0.1:{port}"), PATIENCE_S)
        return f"http://127.0.0.1:{port}", router

    def read_backends(self, name="router"):
        return control.set_replicas(str(self.folder / name), enumerate(self.routed_urls))["backends"]

    def await_both(self):
        wait_until(
            lambda: all(map(self._is_healthy, self.urls)) and all(backend["is_up"] for backend in self.read_backends()),
            PATIENCE_S,
        )

    def kill_replica(self, number):
        self.replicas[number].kill()
        self.replicas[number].wait()

    def count_moves(self):
        return (self.folder / "router.log").read_text().count(" has moved")

    def _is_healthy(self, url):
        with suppress(httpx.TransportError):
            return self.client.get(f"{url}/health", timeout=2).is_success
        return False

    def _start(self, command, log_name):
        with (self.folder / log_name).open("a") as log:
            process = psutil.Popen(command, env=self._environment, stdout=log, stderr=subprocess.STDOUT)
        self.stack.callback(_end, process)
        return process


def _end(process):
    if process.poll() is None:
        process.kill()
    process.wait()
