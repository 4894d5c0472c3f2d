"""A server and several machines that run `dspark join --compute`, in a network of their own."""

import json
import os
import sys
from contextlib import ExitStack, contextmanager, suppress

import httpx

from dspark.app.pairing.network.store import PairingStore
from dspark.bench.processes import RestartableProcess, process_tree
from tests.support.processes import wait_until

DEADLINE_S = 180
LAUNCHER = """
import os, time
from dspark.process.memory import host_memory
from dspark_spark.engine.runner import EngineRunner
host_memory.memory_limits = lambda: {limits}
run_pass = EngineRunner._run_pass
def run_pass_slowly(runner):
    if os.path.exists({slow_flag!r}):
        time.sleep(1)
    return run_pass(runner)
EngineRunner._run_pass = run_pass_slowly
from dspark.app.cli import main
main()
"""
"""Runs dspark with a limit of memory. While a file exists, streams last long enough for a fault to hit them."""
HOLDING_LOADS = """
import os, sys, time
if "dspark.app.pairing.compute.rank_main" in sys.orig_argv:
    from dspark.models.engines.packed.engine import PackedEngine
    load_stage = PackedEngine.load_stage
    def load_stage_once_released(*arguments):
        while os.path.exists({flag!r}):
            open({flag!r} + "-reached", "w").close()
            time.sleep(0.05)
        return load_stage(*arguments)
    PackedEngine.load_stage = load_stage_once_released
"""
"""A guest's sitecustomize.py, by which its pipeline stages do not finish loading while a file exists."""


class Household:
    """A server on the first machine, where the test runs too, and the guests on the second."""

    def __init__(self, home, stack, hosts):
        self.home = home
        self.guests = {}
        self._stack = stack
        self._hosts = hosts
        stack.enter_context(self._hosts.first.enter())
        self.http = stack.enter_context(httpx.Client(base_url="http://127.0.0.1:8000", timeout=120, trust_env=False))

    def pair(self, name):
        server_store = PairingStore(self.home / "server-pairings")
        store = PairingStore(self.home / f"{name}-pairings")
        server_store.set_allowed(server_store.add("guest", store.keys[0], name), ["compute"])
        store.add("host", server_store.keys[0], "first")

    def serve(self, *words, memory_bytes=None):
        self.server = self._run("server", ["serve", "--compute=stages", "--step-deadline-s=5", *words], memory_bytes)

    def join(self, name, *words, memory_bytes=None):
        with self._hosts.second.enter():
            words = ["join", self._hosts.first.address, *words, "--compute"]
            self.guests[name] = self._run(name, words, memory_bytes)

    @contextmanager
    def joining_slowly(self, name):
        """Let a guest join, and run the block while it loads its layers."""
        flag = self.home / f"{name}-site" / "hold"
        flag.parent.mkdir()
        flag.touch()
        flag.with_name("sitecustomize.py").write_text(HOLDING_LOADS.format(flag=str(flag)))
        self.join(name)
        self.wait_for(flag.with_name("hold-reached").exists)
        yield
        flag.unlink()

    def _run(self, name, words, memory_bytes):
        environment = {
            "DSPARK_PAIRINGS": str(self.home / f"{name}-pairings"),
            "HF_ASSETS_CACHE": str(self.home / f"{name}-cache"),
        }
        if (site := self.home / f"{name}-site").exists():
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH")]))
        code = LAUNCHER.format(limits=[memory_bytes] if memory_bytes else [], slow_flag=str(self.home / "slow"))
        (self.home / name).touch()
        command = [sys.executable, "-c", code, *map(str, words), "--threads=1"]
        child = RestartableProcess(name, command, "ready: ", self.home / name, environment=environment)
        self._stack.callback(child.stop)
        child.start()
        return child

    def log(self, name):
        return (self.home / name).read_text()

    def wait_for(self, condition):
        return wait_until(lambda: condition() or self._check_server(), DEADLINE_S, interval_s=0.2)

    def _check_server(self):
        assert self.server.ended(0) is None, self.log("server")

    def facts(self):
        with suppress(httpx.TransportError):
            return self.http.get("/ready", headers={"Connection": "close"}).json()["engine"]
        return {}

    def list_computing(self):
        return [one["name"] for one in self.facts().get("compute", ()) if one["state"] == "computing"]

    def wait_for_stages(self, *names):
        self.wait_for(lambda: sorted(self.list_computing()) == sorted(names))

    def signal(self, name, number):
        for pid in process_tree(self.guests[name].pid):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def answer(self, question):
        return self.http.post("/v1/completions", json=question).json()["choices"][0]["text"]

    @contextmanager
    def streaming(self, questions):
        """Run the block while a stream for each question is under way. The yielded list then gets their texts."""
        (self.home / "slow").touch()
        texts = []
        with ExitStack() as stack:
            streams = []
            for question in questions:
                response = self.http.stream("POST", "/v1/completions", json=question | {"stream": True})
                lines = stack.enter_context(response).iter_lines()
                streams.append(json.loads(line[5:])["choices"][0] for line in lines if line.startswith("data: {"))
            starts = [next(stream)["text"] for stream in streams]
            yield texts
            (self.home / "slow").unlink()
            for start, stream in zip(starts, streams, strict=True):
                texts.append(start + "".join(choice["text"] for choice in stream))
