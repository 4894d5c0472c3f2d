"""Every kind of process that has a child server, started as its user would start it, and with one open request."""

import json
import os
import re
import shutil
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

import httpx
import psutil

from tests.dspark.app.pairing.conftest import free_place
from tests.dspark.app.router.routers import free_port
from tests.support.processes import wait_until

HOOKS = Path(__file__).with_name("hooks")
START_TIMEOUT_S = 180
LONG_ANSWER_TOKENS = 1500
SHORT_REQUEST = {"model": "target", "prompt": "a", "max_tokens": 1}
LONG_REQUEST = SHORT_REQUEST | {"max_tokens": LONG_ANSWER_TOKENS, "ignore_eos": True, "stream": True}
NO_DRAFTER = "--num-speculative-tokens=0"


class Command:
    """A running command, whose output is read until `close_log`."""

    def __init__(self, words, environment):
        read_end, write_end = os.pipe()
        pipes = {"stdin": subprocess.DEVNULL, "stdout": write_end, "stderr": write_end}
        self.process = subprocess.Popen(list(map(str, words)), env=environment, start_new_session=True, **pipes)
        os.close(write_end)
        os.set_blocking(read_end, False)
        self.log = ""
        self._is_reading = True
        self._reader = threading.Thread(target=self._read, args=(read_end,), daemon=True)
        self._reader.start()

    def _read(self, descriptor):
        while self._is_reading:
            with suppress(BlockingIOError):
                self.log += os.read(descriptor, 1 << 16).decode(errors="replace")
            time.sleep(0.05)
        os.close(descriptor)

    def close_log(self):
        self._is_reading = False
        self._reader.join()

    def wait_for(self, pattern):
        """Return the first group of the first match in the output."""
        wait_until(lambda: re.search(pattern, self.log) or self.process.poll(), START_TIMEOUT_S)
        found = re.search(pattern, self.log)
        assert found, self.log
        return found[1]


class Stream(threading.Thread):
    """A long streamed answer. `outcome` is None while it is open, and `event_times_s` has the time of each event."""

    def __init__(self, url, max_tokens=LONG_ANSWER_TOKENS):
        super().__init__(daemon=True)
        self.outcome = None
        self.event_times_s = []
        self._url = url
        self._request = LONG_REQUEST | {"max_tokens": max_tokens}
        self.start()

    def run(self):
        outcome = "error"
        options = {"json": self._request, "trust_env": False, "timeout": None}
        with suppress(httpx.TransportError), httpx.stream("POST", f"{self._url}/v1/completions", **options) as response:
            for line in response.iter_lines():
                if line.startswith("data: "):
                    self.event_times_s.append(time.monotonic())
                if '"finish_reason":"length"' in line:
                    outcome = "answer"
        self.event_times_s.append(time.monotonic())
        self.outcome = outcome


class Parent:
    """A parent whose child is a verifier that serves HTTP at `url`. `command` is the parent's own process."""

    restarts = True
    may_answer = False
    """Whether a request can outlast the child."""
    exit_status = None
    """The status with which the parent has ended, where that is a part of its guarantee."""

    def __init__(self, python, pair, folder, deadline_s):
        self.python = python
        self.pair = pair
        self.folder = folder
        self.commands = []
        self.known_processes = set()
        self.environment = os.environ | {
            "CONTRACT_FOLDER": str(folder),
            "PYTHONPATH": str(HOOKS),
            "XDG_STATE_HOME": str(folder / "state"),
            "DSPARK_PAIRINGS": str(folder / "pairings"),
            "HF_ASSETS_CACHE": str(folder / "assets"),
            "OMP_NUM_THREADS": "1",
        }
        if deadline_s is not None:
            self.environment["DSPARK_PROGRESS_DEADLINE_S"] = str(deadline_s)

    def run(self, *words, **variables):
        self.commands.append(Command([self.python, "-P", *words], self.environment | variables))
        return self.commands[-1]

    def dspark(self, *words, **variables):
        return self.run("-m", "dspark.cli", *words, **variables)

    def serve(self, *words):
        self.command = self.dspark("serve", "--port=0", "--shutdown-timeout=300", *words)
        self.url = self.command.wait_for(r"(?m)^ready: (\S+)")

    def start(self):
        raise NotImplementedError

    def begin_request(self):
        self.stream = Stream(self.url)

    @property
    def outcome(self):
        """What has become of the open request: "answer", "error", or None."""
        return self.stream.outcome

    def list_event_times_s(self):
        """Return the times at which the request's client has heard anything."""
        return list(self.stream.event_times_s)

    @property
    def process(self):
        return psutil.Process(self.command.process.pid)

    def find_child(self):
        """Return the child that works on the open request."""
        (file,) = self.folder.glob("busy-*")
        return psutil.Process(int(file.name.removeprefix("busy-")))

    def list_children(self):
        """Return the running child servers."""
        return self.list_descendants_with("serve")

    def list_descendants_with(self, word):
        found = []
        with suppress(psutil.Error):
            found = [process for process in self.process.children(recursive=True) if word in read_words(process)]
        self.known_processes.update(found)
        return found

    def is_serving(self):
        with suppress(httpx.TransportError):
            return httpx.post(f"{self.url}/v1/completions", json=SHORT_REQUEST, trust_env=False, timeout=30).is_success
        return False

    def list_family(self):
        """Return the parent and all its descendants."""
        family = [self.process, *self.process.children(recursive=True)]
        self.known_processes.update(family)
        return family

    def list_processes_of(self, commands):
        """Return the processes of those commands that still run, with all their descendants."""
        found = []
        for command in commands:
            with suppress(psutil.Error):
                if command.process.poll() is None:
                    top = psutil.Process(command.process.pid)
                    found += [top, *top.children(recursive=True)]
        self.known_processes.update(found)
        return found

    def close(self):
        self.list_processes_of(self.commands)
        for process in self.known_processes:
            with suppress(psutil.Error):
                process.kill()
        for command in self.commands:
            command.process.wait()
            command.close_log()


def read_words(process):
    with suppress(psutil.Error):
        return process.cmdline()
    return []


class Replicas(Parent):
    may_answer = True

    def start(self):
        self.serve(self.pair.target, NO_DRAFTER, "--data-parallel-size=2")

    def begin_request(self):
        """Wait for the answer's start. Until then, the router would send the request again to the other replica."""
        super().begin_request()
        wait_until(self.list_event_times_s, START_TIMEOUT_S)

    def is_serving(self):
        """Return whether the router reaches both replicas."""
        with suppress(httpx.TransportError):
            urls = [f"{self.url}/metrics?replica={number}" for number in range(2)]
            return all(httpx.get(url, trust_env=False, timeout=30).is_success for url in urls)
        return False


class Gateway(Parent):
    def start(self):
        shutil.copytree(self.pair.target, self.folder / "models" / "target")
        self.serve("--models-dir", self.folder / "models", NO_DRAFTER)


class LocalWorkers(Parent):
    may_answer = True

    def start(self):
        self.serve(self.pair.target, "--drafter", self.pair.drafter)

    def find_child(self):
        (worker,) = self.list_children()
        return worker

    def list_children(self):
        return self.list_descendants_with("worker")

    def is_serving(self):
        with suppress(httpx.TransportError):
            return httpx.get(f"{self.url}/ready", trust_env=False, timeout=30).json()["engine"]["worker"] == "up"
        return False


class PairedMachine(LocalWorkers):
    def start(self):
        self.serve(self.pair.target, "--drafter", self.pair.drafter, "--workers=0", "--invite", *self._listen())
        host_and_code = self.command.wait_for(r"dspark join (\S+ \S+)\n").split()
        self.command = self.dspark("join", *host_and_code, DSPARK_PAIRINGS=str(self.folder / "guest"))
        wait_until(self.is_serving, START_TIMEOUT_S, interval_s=0.2)

    def _listen(self):
        return ["--join-listen", str(free_place())]


class Background(Parent):
    """`dspark serve -d` returns. The parent is then the process above the server, if there is one."""

    restarts = False

    def start(self):
        self.serve(self.pair.target, NO_DRAFTER, "--detach")
        self.command.process.wait(START_TIMEOUT_S)
        (record,) = self.folder.glob("state/dspark/_servers/*/server.json")
        self._server = psutil.Process(json.loads(record.read_text())["pid"])
        above = self._server.parent()
        self._process = above if above and "--background-folder" in read_words(above) else None
        self.list_family()

    @property
    def process(self):
        return self._process or self._server

    def kill_parent(self):
        if self._process:
            self._process.kill()


class Launcher(Parent):
    def start(self):
        port = free_port()
        cluster = {"target": str(self.pair.target), "num_speculative_tokens": 0, "deadlines": {"stop_s": 300}}
        cluster["groups"] = {"main": {"port": port, "served_model_name": "target"}}
        (self.folder / "contract.json").write_text(json.dumps(cluster))
        self.command = self.dspark("launch", self.folder / "contract.json")
        self.command.wait_for(r"(?m)^(ready: )")
        self.url = f"http://127.0.0.1:{port}"

    def list_children(self):
        return self.list_descendants_with("spark")


class Script(Parent):
    """A parent that is its own client. Its exit status says what has become of its request."""

    restarts = False

    def start(self):
        self._end_times_s = []

    @property
    def outcome(self):
        status = self.command.process.poll()
        if status is None:
            return None
        self._end_times_s = self._end_times_s or [time.monotonic()]
        return "answer" if status == 0 else "error"

    def list_event_times_s(self):
        return self._end_times_s


class Run(Script):
    def begin_request(self):
        options = ["--verbose", "--temperature=0", f"--max-tokens={LONG_ANSWER_TOKENS}"]
        self.command = self.dspark("run", self.pair.target, "Why?", *options)


class PythonApi(Script):
    def begin_request(self):
        parameters = f"SamplingParams(max_tokens={LONG_ANSWER_TOKENS}, ignore_eos=True)"
        model = f"LLM({str(self.pair.target)!r}, num_speculative_tokens=0)"
        self.command = self.run("-c", f"from dspark import LLM, SamplingParams; {model}.generate('a', {parameters})")


PARENTS = {
    "replicas": Replicas,
    "several models": Gateway,
    "local workers": LocalWorkers,
    "paired machine": PairedMachine,
    "run": Run,
    "serve -d": Background,
    "Python API": PythonApi,
    "launcher": Launcher,
}
"""The parents, by the names of their rows in the manual."""
