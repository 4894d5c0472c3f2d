"""The guide to two machines, and their whole life, in network namespaces with empty homes and no hub.

A third host stands by as impostor and relay. Tiny models stand in for the guide's download.
"""

import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing

import httpx
import pytest

from dspark.app.pairing.network.addresses import DEFAULT_PORT
from dspark.app.pairing.network.store import PairingStore
from tests.dspark.app.launcher.hosts import Network
from tests.dspark.app.pairing.relays import spoil_pairing
from tests.e2e.manual.blocks import commands_in
from tests.support.processes import ROOT, WatchedProcess, wait_until

pytestmark = pytest.mark.system

PAGE = (ROOT / "docs/guides/machines-at-home.md").read_text("utf-8")
UNIT = (ROOT / "docs/guides/terminal.md").read_text("utf-8")
"""The page with the systemd unit to which `PAGE` refers."""
SERVE, JOIN, CHAT, STATUS, *_, PAIRINGS, REVOKE = commands_in(PAGE)
CODE = JOIN.split()[-1]
UNHURRIED = """
from dspark.app.pairing.network import dialing
from dspark_proto.join import session
from dspark_spark.drafting.choice import rules
dialing.SEARCH_TIMEOUT_S, session.SILENCE_S = 60, 4
rules.MIN_TRIAL_SPEEDUP = rules.MIN_KEPT_SPEEDUP = 0
"""
"""No measured time may decide who drafts, or whether a machine is found. A lost one is missed sooner."""
IMPOSTOR = """
import sys, time
from dspark.app.pairing.network import addresses, codes, discovery, host, store
codes.new_code = lambda: codes.PairingCode(int(sys.argv[1]), ("no", "guess"))
compute_tag = discovery.compute_tag
discovery.compute_tag = lambda key, name: compute_tag(bytes.fromhex(sys.argv[2]), name)
store.PairingStore().add("guest", bytes(32), "earlier")  # for which a host announces its tag
held = host.PairingHost(store.PairingStore(), addresses.HostAddress("10.77.0.3", 7000), {}, invite=True)
print("announcing", flush=True)
time.sleep(600)
"""
QUESTION = {"prompt": list(range(5, 25)), "max_tokens": 24, "ignore_eos": True, "dspark_token_origins": True}
GREEDY, SEEDED = {"temperature": 0}, {"temperature": 1, "seed": 3}


class Machines:
    def __init__(self, home, stack):
        self.network = stack.enter_context(closing(Network(home)))
        self.desktop, self.laptop, self.third = map(self.network.add, ("desktop", "laptop", "third"))
        self._home, self._stack = home, stack
        (home / "sitecustomize.py").write_text(UNHURRIED)

    def python(self, host, *words):
        variables = {"HOME": str(self._home / host.name), "PYTHONPATH": f"{self._home}:{ROOT}", "HF_HUB_OFFLINE": "1"}
        command = [*host.prefix, sys.executable, "-P", *words]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        child = WatchedProcess(subprocess.Popen(command, env=variables | {"PATH": "/usr/bin:/bin"}, **pipes))
        child.reader = threading.Thread(target=child.read, daemon=True)
        child.reader.start()
        for step in (child.process.stdout.close, child.reader.join, child.process.wait, child.process.kill):
            self._stack.callback(step)
        return child

    def start(self, host, command):
        return self.python(host, "-m", "dspark.cli", *shlex.split(command)[1:])

    def run(self, host, command, status=0):
        return ended(self.start(host, command), status)

    def serve(self, command, pair):
        options = "--threads 1 --max-context 256 --fixed-depth --draft-deadline-ms 600000"
        server = self.start(self.desktop, f"{command} {pair.target} --drafter {pair.drafter} {options}")
        server.wait_for("(ready:)")
        return server

    def store(self, host):
        return PairingStore(self._home / host.name / ".config/dspark/pairings")

    def ask(self, route, body=None):
        method, url = "POST" if body else "GET", f"http://127.0.0.1:8000{route}"
        asking = self.desktop.submit(lambda: httpx.request(method, url, json=body, timeout=120, trust_env=False))
        return asking.result().json()

    def laptop_row(self):
        return next(row for row in self.ask("/ready")["engine"]["workers"] if row["address"] == "laptop")

    def texts(self, **fields):
        answers = (self.ask("/v1/completions", QUESTION | lane | fields) for lane in (GREEDY, SEEDED))
        return [answer["choices"][0]["text"] for answer in answers]

    def the_laptop_drafts(self):
        """Every answer meanwhile is the target's own, whoever has drafted for it."""
        wait_until(lambda: self.laptop_row()["state"] == "up", 120)
        alone, before = self.texts(dspark_speculate=False), self.laptop_row()["accepted"] or 0

        def is_accepted():
            assert self.texts() == alone
            return (self.laptop_row()["accepted"] or 0) > before

        wait_until(is_accepted, 120)

    def the_laptop_is_away(self):
        wait_until(lambda: self.laptop_row()["state"] == "away")
        assert self.laptop_row()["accepted"] > 0  # its counts stay while it has no link
        assert self.texts() == self.texts(dspark_speculate=False)

    def open_ports(self, host):
        """TCP's and UDP's, on any address but loopback."""
        return set(re.findall(r"(?:0\.0\.0\.0|10\.[\d.]+):(\d+) ", host.sh("ss -Hlntu")))


def ended(child, status):
    child.process.wait(120)
    child.reader.join()
    output = "\n".join(child.lines)
    assert (child.process.returncode, "Traceback" in output) == (status, False), output
    return output


@pytest.fixture
def machines(tmp_path):
    with ExitStack() as stack:
        yield Machines(tmp_path, stack)


def nobody_else_pairs(machines, code):
    """Two of the code's three tries go to this."""
    number, first, second = code.split("-")
    key = machines.store(machines.desktop).keys[0].hex()
    machines.python(machines.third, "-c", IMPOSTOR, number, key).wait_for("(announcing)")
    machines.network.plug("desktop", False)
    assert "10.77.0.3 has another code" in machines.run(machines.laptop, f"dspark join {code}", 2)
    machines.network.plug("desktop", True)

    wrong = f"{number}-{first}-{'wolf' if second == 'zebra' else 'zebra'}"
    assert "tries left: 2" in machines.run(machines.laptop, f"dspark join 10.77.0.1 {wrong}", 2)

    listener = machines.third.submit(socket.create_server, ("10.77.0.3", DEFAULT_PORT + 1)).result()
    relay = machines.third.submit(spoil_pairing, listener, ("10.77.0.1", DEFAULT_PORT + 1), 2)
    assert "something on the way changes" in machines.run(machines.laptop, f"dspark join 10.77.0.3 {code}", 2)
    relay.result()
    assert machines.store(machines.desktop).pairings() == machines.store(machines.laptop).pairings() == []
    assert [pairing.name for pairing in machines.store(machines.third).pairings()] == ["earlier"]


@pytest.mark.expensive
def test_from_the_code_to_revoking(machines, sibling_pair, stranger_pair):
    desktop, laptop = machines.desktop, machines.laptop
    invites, paired, ready = re.findall(r"^(?:On the other machine|paired with|ready to).*", PAGE, re.M)
    server = machines.serve(SERVE, sibling_pair)
    code = server.wait_for(invites.replace(CODE, r"(\S+)$"))
    nobody_else_pairs(machines, code)

    joined = machines.start(laptop, f"{JOIN.replace(CODE, code)} --threads 1")
    joined.wait_for(f"({paired})")
    joined.wait_for(f"({ready.rpartition(' ')[0]})")
    machines.the_laptop_drafts()
    assert machines.open_ports(laptop) <= {"5353"}  # mDNS, while it asks whether the desktop has a better route
    wait_until(lambda: not machines.open_ports(laptop))
    assert "no open invitation" in machines.run(machines.third, f"dspark join 10.77.0.1 {code}", 2)
    assert "draft tokens accepted" in machines.run(desktop, f"{CHAT} --max-tokens 12")
    assert re.search(r"ROUND TRIP +ACCEPTED(.|\n)*\nlaptop .* ms +\d+ of \d+", machines.run(desktop, STATUS))

    # A sleep, in which both get new addresses. The impostor still announces the desktop's key.
    joined.process.send_signal(signal.SIGSTOP)
    machines.the_laptop_is_away()
    for number, host in enumerate((desktop, laptop), 1):
        host.sh(f"ip addr del 10.77.0.{number}/24 dev lan{number}; ip addr add 10.77.0.1{number}/24 dev lan{number}")
    joined.process.send_signal(signal.SIGCONT)
    joined.wait_for(r"joined desktop at (10\.77\.0\.11)")
    machines.the_laptop_drafts()

    # The second machine starts again, as its unit would start it.
    joined.process.kill()
    machines.the_laptop_is_away()
    joined = machines.start(laptop, re.search(r"ExecStart=\S*/(dspark [^`\n]*)", PAGE)[1] + " --threads 1")
    machines.the_laptop_drafts()

    # The first one does, with another model and drafter.
    server.process.terminate()
    ended(server, 0)
    joined.wait_for("(waiting for desktop)")
    server = machines.serve(SERVE.removesuffix(" --invite"), another_model(stranger_pair))
    machines.the_laptop_drafts()

    assert re.fullmatch(r"laptop +joins this machine.*", machines.run(desktop, PAIRINGS))
    assert str(DEFAULT_PORT) in machines.open_ports(desktop)
    machines.run(desktop, REVOKE)
    assert "has revoked the pairing" in ended(joined, int(re.search(r"RestartPreventExitStatus=(\d+)", UNIT)[1]))
    wait_until(lambda: not machines.open_ports(desktop))
    assert machines.texts() == machines.texts(dspark_speculate=False)


def another_model(pair):
    """The stranger becomes the target, and drafts for itself."""
    return type(pair)(pair.drafter, pair.drafter)
