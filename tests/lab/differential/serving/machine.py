"""Runs dspark's commands and servers as a user does, in a home of their own. Each is ended by its process id."""

import http.client
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import httpx
import psutil

from tests.lab.differential.serving.reference import Outcome
from tests.support.processes import wait_until

DEADLINE_S = 120
"""The longest wait for anything. On an idle machine, everything takes about a second."""
DSPARK = (sys.executable, "-m", "dspark.cli")
SERVER_OPTIONS = (
    *("--port=0", "--join-listen=off", "--threads=1", "--num-speculative-tokens=0"),
    # Small caches leave the evictions to --models-max, whatever else uses the machine's memory.
    *("--slots=2", "--prefix-cache-gib=0.01"),
    # No timer of a server may end an answer, however busy the machine is.
    *("--shutdown-timeout=3600", "--client-timeout=3600"),
)
COMPLETIONS_PATH = "/v1/completions"


class Machine:
    """A folder `root` with the user's home and the hub's cache. Every process also gets `variables`."""

    def __init__(self, root, variables):
        self.root = root
        self.chats_folder = root / "home/.local/share/dspark/chats"
        self.servers = []
        self._environment = {
            "PATH": os.environ["PATH"],
            "LANG": "C.UTF-8",
            "HOME": str(root / "home"),
            "HF_HOME": str(root / "hf"),
            "HF_HUB_OFFLINE": "1",
            "DSPARK_LLAMA_CPP": "0",
            "OPENBLAS_NUM_THREADS": "1",
            **variables,
        }

    def run(self, arguments, typed_lines=()):
        """Run a command with `typed_lines` as its input, and return what it has answered."""
        result = subprocess.run(
            [*DSPARK, *arguments],
            input="".join(f"{line}\n" for line in typed_lines),
            capture_output=True,
            text=True,
            cwd=self.root,
            env=self._environment,
            timeout=DEADLINE_S,
        )
        details = f"status {result.returncode}, {result.stdout!r}, {result.stderr!r}"
        assert "Traceback" not in result.stderr, details
        text = result.stdout.strip()
        assert result.returncode == 0 or not text, f"a command has answered, and then failed: {details}"
        return Outcome(text if result.returncode == 0 else None, details)

    def serve(self, arguments, open_files=None):
        """Start `dspark serve` with this limit on open files, and return once it is ready or has ended."""
        command = [*DSPARK, "serve", *SERVER_OPTIONS, *arguments]
        if open_files:
            command = ["sh", "-c", f'ulimit -n {open_files} && exec "$@"', "sh", *command]
        log = self.root / f"server-{len(self.servers)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=self.root, env=self._environment
            )
        server = Server(process, log)
        self.servers.append(server)
        server.wait_for_start()
        return server

    def close(self):
        for server in self.servers:
            server.kill()


class Server:
    """A single server or a gateway. Its `url` is None if it has refused to start."""

    def __init__(self, process, log):
        self.process = process
        self.log = log
        self.url = None
        self.http = httpx.Client(trust_env=False, timeout=DEADLINE_S, verify=False)  # loading certificates is slow

    def wait_for_start(self):
        def find_ready_line():
            return re.search(r"^ready: (http://[\d.]+:\d+)\D", self.log.read_text(), re.MULTILINE)

        wait_until(lambda: find_ready_line() or self.process.poll() is not None, DEADLINE_S)
        if ready_line := find_ready_line():
            self.url = ready_line[1]
            self.http.base_url = self.url

    def complete(self, name, token_count):
        """Ask for a greedy completion."""
        response = self.http.post(COMPLETIONS_PATH, json=build_request(name, token_count))
        return read_outcome(response.status_code, response.text)

    def complete_at_once(self, name, token_count, request_count):
        """Send many requests before reading any answer. Return the status and the body of each."""
        body = json.dumps(build_request(name, token_count))
        with ExitStack() as stack:
            connections = []
            for _ in range(request_count):
                connection = http.client.HTTPConnection(self.url.removeprefix("http://"), timeout=DEADLINE_S)
                connections.append(stack.enter_context(closing(connection)))
                connection.request("POST", COMPLETIONS_PATH, body, {"content-type": "application/json"})
            responses = [connection.getresponse() for connection in connections]
            return [(response.status, response.read().decode()) for response in responses]

    def open_stream(self, name, token_count):
        """Return the block in which a greedy completion is streamed."""
        return self.http.stream("POST", COMPLETIONS_PATH, json=build_request(name, token_count) | {"stream": True})

    def read_statuses(self):
        """Return the status of each model of a gateway. Unlike /v1/models, this does not make it look at the disk."""
        return {model["name"]: model["status"] for model in self.http.get("/ready").json()["engine"]["models"]}

    def list_descendants(self):
        return psutil.Process(self.process.pid).children(recursive=True)

    def kill_model_server(self, name):
        children = psutil.Process(self.process.pid).children()
        (child,) = [child for child in children if f"--served-model-name={name}" in child.cmdline()]
        child.kill()

    def terminate(self, includes_descendants=False):
        """Send SIGTERM to the server, or to all its processes as systemd does."""
        descendants = self.list_descendants() if includes_descendants else []
        self.process.terminate()
        send_signal(descendants, signal.SIGTERM)

    def wait_for_end(self):
        self.process.wait(DEADLINE_S)
        assert "Traceback" not in self.log.read_text(), self.log.read_text()

    def kill(self):
        self.http.close()
        if self.process.poll() is None:
            descendants = self.list_descendants()
            self.process.kill()
            send_signal(descendants, signal.SIGKILL)
            self.process.wait()


def send_signal(processes, number):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def build_request(name, token_count):
    return {"model": name, "prompt": "Once", "temperature": 0, "max_tokens": token_count}


def is_busy(status, body):
    """Return whether a response says that the gateway is at a limit, or that the model's queue is full."""
    return status == 503 and json.loads(body)["error"]["code"] == "server_busy"


def read_outcome(status, body):
    text = json.loads(body)["choices"][0]["text"] if status == 200 else None
    return Outcome(text, f"status {status}, {body}")


def read_events(response):
    """Yield the events of a stream."""
    assert response.status_code == 200, f"a stream has not begun: {response.read()}"
    for line in response.iter_lines():
        if line.startswith("data: {"):
            yield json.loads(line.removeprefix("data: "))
