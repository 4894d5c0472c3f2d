"""A model that one machine cannot hold, on three hosts of network namespaces: a server, its lender and a stranger."""

import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, suppress

import httpx
import psutil
import pytest

from dspark.startup.memory_use import MARGIN_BYTES
from tests.dspark.app.launcher.hosts import Network
from tests.support.processes import ROOT, WatchedProcess, wait_until
from tests.support.rpc_servers import rpc_children
from tests.support.tiny_gguf import write_gguf

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
URL = "http://127.0.0.1:8000"
QUESTION = {"prompt": list(range(5, 25)), "temperature": 0, "ignore_eos": True, "dspark_token_origins": True}
LIMITED = (
    "G=/sys/fs/cgroup; mount -t tmpfs groups $G; mkdir $G/memory; echo {} | tee $G/memory.max $G/memory/memory.max"
)
"""What a container shows of its limit, in both versions of control groups. No system enforces this one."""


class Hosts:
    def __init__(self, home, stack):
        network = stack.enter_context(closing(Network(home)))
        self.first, self.second, self.third = map(network.add, ("first", "second", "third"))
        self._home, self._stack = home, stack

    def run(self, host, *words):
        folders = dict.fromkeys(("XDG_CACHE_HOME", "DSPARK_PAIRINGS"), str(self._home / host.name))
        folders["DSPARK_PAIRINGS"] += "-pairings"
        command = [*host.prefix, sys.executable, "-P", "-m", "dspark.cli", *map(str, words), "--threads", "1"]
        variables = os.environ | folders | {"PYTHONPATH": str(ROOT)}
        child = WatchedProcess(
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=variables)
        )
        reader = threading.Thread(target=child.read, daemon=True)
        reader.start()
        for step in (child.process.stdout.close, reader.join, child.process.wait, child.process.terminate):
            self._stack.callback(step)
        return child

    def ask(self, route="/v1/completions", **body):
        method, more = ("POST", {"json": QUESTION | body}) if body else ("GET", {})
        return self.first.submit(
            lambda: httpx.request(method, URL + route, timeout=120, trust_env=False, **more)
        ).result()

    def await_drafted_tokens(self):
        """Return the tokens of an answer once the server drafts.

        A lender offers a drafter too, which starts while the model loads. A request that is moved to it goes without
        drafts until that one has read its prompt, and a short answer may have ended by then.
        """

        def ask_for_drafts():
            answer = self.ask(max_tokens=40).json()
            return answer["speculation"]["accepted"] > 0 and answer["choices"][0]["dspark"]["token_ids"]

        return wait_until(ask_for_drafts, 120)


@pytest.fixture
def hosts(tmp_path):
    with ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def reached(stranger, address, child):
    """Of all TCP ports that listen on the host of this child, those that the stranger can connect to; and all."""
    with open(f"/proc/{child.process.pid}/net/tcp") as table:
        ports = {int(line.split()[1].partition(":")[2], 16) for line in table if line.split()[3] == "0A"}

    def connects(port):
        with suppress(ConnectionRefusedError), socket.create_connection((address, port), 60):
            return True

    return {port for port in ports if stranger.submit(connects, port).result()}, ports


def test_a_model_beyond_the_memory_limit_is_spread_and_outlasts_its_lender(hosts, tmp_path):
    target, small = (write_gguf(tmp_path / f"{noise}.gguf", "lfm2", noise=noise) for noise in (0, 0.03))
    words = ("serve", target, "--drafter", small, "--stop-below", 0, "--fixed-depth", "--draft-deadline-ms", 60000)
    words += (
        "-ctk",
        "f32",
        "-ctv",
        "f32",
        "--max-context",
        4000,
        "--slots",
        1,
        "-ctkd",
        "q4_0",
        "-ctvd",
        "q4_0",
        "--invite",
    )
    hosts.first.sh(LIMITED.format(3 << 20))
    hosts.second.sh(LIMITED.format(MARGIN_BYTES + (5 << 19)))
    server = hosts.run(hosts.first, *words)
    code = server.wait_for(r"waiting for a lender\. .* dspark join (\S+) --lend")
    lender = hosts.run(hosts.second, "join", "10.77.0.1", code, "--lend")
    lender.wait_for("(can run any code here as you)")
    assert 0 < int(server.wait_for(r"so its 5 layers are spread: second \(.* GiB free\) takes (\d)")) < 5
    server.wait_for("(ready: )")
    before = hosts.await_drafted_tokens()

    (open_here, here), (open_there, there) = (
        reached(hosts.third, "10.77.0.1", server),
        reached(hosts.third, "10.77.0.2", lender),
    )
    assert {7780} <= open_here <= {7780, 7781}
    assert here - {7780, 7781, 8000}
    assert (open_there, bool(there)) == (set(), True)

    def interrupted():
        body = QUESTION | {"max_tokens": 3900, "stream": True}
        with httpx.stream("POST", f"{URL}/v1/completions", json=body, timeout=120, trust_env=False) as answer:
            lines = answer.iter_lines()
            next(lines)
            lender.process.kill()
            return [json.loads(line[5:]) for line in lines if line.startswith("data: {")][-1]

    (orphan,) = rpc_children(lender.process.pid)
    assert "the lender second is lost" in hosts.first.submit(interrupted).result()["error"]["message"]
    wait_until(lambda: not orphan.is_running() or orphan.status() == psutil.STATUS_ZOMBIE)
    server.wait_for("(answering 503)")
    refused = hosts.ask(max_tokens=4)
    assert (refused.status_code, hosts.ask("/ready").status_code, hosts.ask("/health").status_code) == (503, 503, 200)
    assert "is down: the lender second " in refused.json()["error"]["message"]

    hosts.run(hosts.second, "join", "--lend")
    wait_until(lambda: sum(line.startswith("ready: ") for line in server.lines) == 2, 120)
    assert hosts.await_drafted_tokens() == before
