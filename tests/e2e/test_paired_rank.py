"""`dspark serve --invite` and `dspark join CODE --compute`, in two network namespaces."""

import json
import os
import re
import sys
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from dspark.app.diagnostics import pool_table
from dspark.app.pairing.network.store import PairingStore
from dspark.bench.processes import RestartableProcess, process_tree
from dspark.bench.serial_time import pass_logs
from dspark.bench.streamed_completions import ask
from tests.benchmarks import round_timeline
from tests.lab.chaos.compute_cluster import GreedyReference
from tests.lab.two_hosts import Cable, Machine, NoNamespacesError, TwoHosts
from tests.support.processes import ROOT

pytestmark = pytest.mark.system

PROMPT = list(range(5, 25))
QUESTION = {"prompt": PROMPT, "temperature": 0, "ignore_eos": True, "dspark_token_origins": True}
DEADLINE_S = 180
LAUNCHER = """
from dspark.process.memory import host_memory
host_memory.memory_limits = lambda: {limits}
from dspark.app.cli import main
main()
"""
IGNORE_TIMINGS = """
from dspark.app.pairing.compute import layouts
from dspark_spark.drafting.choice import rules
layouts.MIN_TURN_SPEEDUP = rules.MAX_HIDDEN_WAIT_SHARE = 1e9
rules.MIN_TRIAL_SPEEDUP = rules.MIN_KEPT_SPEEDUP = rules.MIN_COMPUTE_GUEST_SPEEDUP = 0
"""
"""Code that keeps the first rank and any remote drafter, however busy the computer is."""


class Machines:
    """A server on the first machine, where the test runs too, and `dspark join --compute` on the second."""

    def __init__(self, home, stack):
        self.home = home
        self.stack = stack
        self.launcher = LAUNCHER
        self.hosts = TwoHosts(stack)
        stack.enter_context(self.hosts.first.enter())
        self.http = stack.enter_context(httpx.Client(base_url="http://127.0.0.1:8000", timeout=120, trust_env=False))

    def start(self, *serve_words, memory_limits=()):
        self.server = self._run("server", ["serve", *serve_words, "--invite"], list(memory_limits))
        code = self.wait_for_line(self.server, r"run:  dspark join (\S+)")[1]
        self.join(code)
        self.server.wait_ready(DEADLINE_S)

    def join(self, *words):
        with self.hosts.second.enter():
            self.guest = self._run("guest", ["join", self.hosts.first.address, *words, "--compute"], [])

    def join_third(self, passes):
        """Pair a third machine, which has a cable of its own to the server and logs its passes in `passes`."""
        first = self.hosts.first
        third = Machine("10.77.0.3", self.stack)
        first.run(f"ip link add name spur type veth peer name spur netns /proc/{os.getpid()}/fd/{third.descriptor}")
        for machine, peer in ((first, third), (third, first)):
            machine.run(f"ip address add {machine.address} peer {peer.address} dev spur")
            machine.run("ip link set dev spur up")
        third.run("ip link set dev lo up")
        server_store = PairingStore(self.home / "server-pairings")
        store = PairingStore(self.home / "third-pairings")
        server_store.set_allowed(server_store.add("guest", store.keys[0], "third"), ["compute"])
        store.add("host", server_store.keys[0], "first")
        with third.enter():
            return self._run("third", ["join", first.address, "--compute"], [], passes)

    def _run(self, name, words, limits, passes=None):
        environment = {
            "DSPARK_PAIRINGS": str(self.home / f"{name}-pairings"),
            "HF_ASSETS_CACHE": str(self.home / f"{name}-cache"),
            "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
        }
        if passes:
            environment = passes.add_to(environment)
        command = [sys.executable, "-c", self.launcher.format(limits=limits), *map(str, words), "--threads", "1"]
        (self.home / name).touch()
        child = RestartableProcess(name, command, "ready: ", self.home / name, environment=environment)
        self.stack.callback(child.stop)
        child.start()
        return child

    def log(self, child):
        return (self.home / child.name).read_text()

    def wait_for(self, condition):
        self.server.wait_until(lambda: self.server.ended(0.1) is None and condition(), DEADLINE_S)

    def wait_for_line(self, child, pattern):
        self.wait_for(lambda: re.search(pattern, self.log(child)))
        return re.search(pattern, self.log(child))

    def facts(self):
        return self.http.get("/ready", headers={"Connection": "close"}).json()["engine"]

    def wait_for_state(self, state):
        self.wait_for(lambda: [one["state"] for one in self.facts().get("compute", ())] == [state])

    def ask(self, **fields):
        return self.http.post("/v1/completions", json=QUESTION | {"max_tokens": 40} | fields)

    def tokens(self, **fields):
        return self.ask(**fields).json()["choices"][0]["dspark"]["token_ids"]


@pytest.fixture
def machines(tmp_path):
    with ExitStack() as stack:
        try:
            made = Machines(tmp_path, stack)
        except NoNamespacesError as error:
            pytest.skip(str(error))
        yield made


def test_a_stream_survives_a_pulled_cable(machines, packed_pair):
    machines.start(packed_pair.target, "--drafter", packed_pair.drafter, "--fixed-depth", "--compute", "always")
    machines.wait_for_state("computing")
    before = machines.tokens(max_tokens=150)
    assert before[:40] == machines.tokens(dspark_speculate=False)
    machines.wait_for(lambda: machines.facts()["compute"][0]["chat_gain"] is not None)
    assert re.search(r"computing .* \d+% +\d+\.\d\dx +\d+\.\d\dx", pool_table.render(machines.facts()))
    assert min(machines.facts()["compute"][0]["exchange_seconds"]) > 0
    for pid in process_tree(machines.server.pid) + process_tree(machines.guest.pid):
        assert not re.search("libtorch|libllama", Path(f"/proc/{pid}/maps").read_text())

    machines.hosts.set_cable(Cable(mbit_per_s=1))  # so that the answer cannot end before the cable is pulled
    tokens = []
    fingerprints = []
    with machines.http.stream("POST", "/v1/completions", json=QUESTION | {"max_tokens": 900, "stream": True}) as stream:
        for number, line in enumerate(line for line in stream.iter_lines() if line.startswith("data: {")):
            tokens += json.loads(line[5:])["choices"][0].get("dspark", {}).get("token_ids", [])
            fingerprints.append(json.loads(line[5:])["system_fingerprint"])
            if number == 5:
                machines.hosts.set_plugged(False)
    assert "tensor_parallel_size" not in machines.facts()
    fingerprint_alone = machines.http.get("/version").json()["system_fingerprint"]
    assert fingerprints[0] != fingerprints[-1] == fingerprint_alone
    assert len(tokens) == 900
    reference = GreedyReference(str(packed_pair.target), 1000)
    # The answer is the group's text up to some token, and from there on what one machine writes after that text.
    change = next((index for index, token in enumerate(before) if token != tokens[index]), len(before))
    assert change > 5
    assert reference.count_wrong(PROMPT + tokens[:change], tokens[change:]) == 0
    assert reference.count_wrong(PROMPT + tokens[:change], tokens[change + 1 :]) > 0

    machines.hosts.set_plugged(True)
    machines.hosts.set_cable(Cable())
    machines.wait_for_state("computing")
    assert machines.facts()["tensor_parallel_size"] == 2
    assert machines.http.get("/version").json()["system_fingerprint"] != fingerprint_alone
    assert machines.log(machines.guest).count("fetched its part of the model") == 1

    store = PairingStore(machines.home / "server-pairings")
    store.set_allowed(store.pairings()[0], ())
    machines.wait_for(lambda: "tensor_parallel_size" not in machines.facts())
    assert reference.count_wrong(PROMPT, machines.tokens()) == 0


@pytest.mark.slow
def test_on_a_slow_link_the_machine_only_drafts_and_gets_no_weights(machines, packed_pair):
    machines.hosts.set_cable(Cable(30, 20))
    machines.start(packed_pair.target, "--drafter", packed_pair.drafter)
    for child in (machines.server, machines.guest):
        found = machines.wait_for_line(
            child, r"because with (\d+) Mbit/s and a round trip of ([\d.]+) ms, .*: .* would"
        )
        assert int(found[1]) < 60
        assert float(found[2]) >= 20
    machines.wait_for_line(machines.guest, r"(?s)not computing.*ready to draft")
    assert "preparing to compute" not in machines.log(machines.guest)
    assert "does not compute, because" in pool_table.render(machines.facts())


@pytest.mark.slow
def test_a_model_that_fits_only_both_answers_503_until_the_machine_is_back(machines):
    options = ["--max-context", 512, "--num-speculative-tokens", 0, "--compute", "ranks"]
    machines.start("embedded", *options, memory_limits=[110 << 20])
    assert "waiting for a second machine" in machines.log(machines.server)
    before = machines.tokens()

    machines.guest.stop()
    machines.wait_for(lambda: machines.facts().get("outage"))
    refused = machines.ask()
    assert refused.status_code == 503
    assert "or another machine to run `dspark join --compute`" in refused.text
    assert machines.http.get("/health").status_code == 200

    machines.join()
    machines.wait_for_state("computing")
    assert machines.tokens() == before
    machines.server.stop(DEADLINE_S)
    assert "Traceback" not in machines.log(machines.server) + machines.log(machines.guest)


@pytest.mark.slow
def test_a_third_machine_drafts_and_works_ahead_while_two_compute(machines):
    machines.launcher = IGNORE_TIMINGS + LAUNCHER
    drafter = json.dumps({"method": "draft_model", "model": "embedded", "num_speculative_tokens": 2})
    machines.start("embedded", "--speculative-config", drafter, "--fixed-depth", "--no-copy", "--compute", "always")
    machines.wait_for_state("computing")
    expected = machines.tokens(dspark_speculate=False)
    passes = machines.stack.enter_context(pass_logs())
    third = machines.join_third(passes)
    machines.wait_for_line(third, r"(?s)not computing, because the model is split into two tensor.*ready to draft")
    assert [one["state"] for one in machines.facts()["compute"]] == ["computing", "standby"]
    assert "third does not compute, because" in pool_table.render(machines.facts())

    def read_accepted():
        return next(worker["accepted"] for worker in machines.facts()["workers"] if worker["address"] == "third")

    def count_rounds_prepared_ahead():
        url = str(machines.http.base_url)
        accepted_before = read_accepted()
        answer = ask(url, QUESTION | {"max_tokens": 40})
        assert list(answer.token_ids) == expected
        if read_accepted() - accepted_before < answer.speculation["accepted"]:
            return 0  # the local drafter is being measured
        rounds = [step for step in round_timeline.read_steps(url, [answer]) if step.asked_worker]
        logged = passes.read()
        return len([step for step in rounds if step.verified and not step.count_awaited_passes(logged)])

    machines.wait_for(lambda: count_rounds_prepared_ahead() > 0)

    machines.guest.stop()
    machines.wait_for_line(machines.server, "split into two tensor-parallel ranks with third")


@pytest.mark.slow
def test_a_server_with_compute_off_says_so_on_both_machines(machines, packed_pair):
    machines.start(packed_pair.target, "--drafter", packed_pair.drafter, "--compute", "off")
    for child in (machines.server, machines.guest):
        machines.wait_for_line(child, "because the server was started with --compute off")
    machines.wait_for_state("declined")
