"""A network that loses everything for a while: both ends in network namespaces of their own, a router between them.

No packet is refused, so that only timers can tell. What is seen is that the verifier tries again and again while the
network is down, instead of waiting for the kernel's ever rarer attempts; then it is there when the network is.
"""

import os
import queue
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

LIMIT_S = 60.0
VERIFIER, ROUTER, WORKER = (f"dspark-{os.getpid()}-{role}" for role in ("verifier", "router", "worker"))
PORT = 7777
SYN_SENT = "02"

WORKER_PROGRAM = """
import sys
from pathlib import Path
from tests.support.stub_drafter import Layout, StubDrafter
from dspark_proto.transports import Security, open_server

server = open_server(sys.argv[1], Security(psk_file=Path(sys.argv[2]), private_network=True))
stub = StubDrafter(Layout("sparse", 32, 1000), 2)
print("ready", flush=True)
while True:
    stub.step(server)
"""
VERIFIER_PROGRAM = """
import sys, time
from copy import replace
from tests.support.stub_drafter import Layout
from dspark_proto.transports import dialer, open_client, zmq
from dspark_spark.drafting.draft_link import DraftLink

if "--patient" not in sys.argv:
    dialer.UNREACHABLE_S, dialer._ATTEMPT_S = 2, 0.4
    zmq._UNREACHABLE_S, zmq._CONNECT_MS = 2, 400
parameters = replace(Layout("sparse", 32, 1000).parameters(1, 2), heartbeat_ms=1000)
link = DraftLink(sys.argv[1], parameters, 200, open_client(sys.argv[1]))
was_up = False
while True:
    link.pump()
    if link.up != was_up:
        was_up = link.up
        print("up" if was_up else "down", time.monotonic(), flush=True)
    time.sleep(0.01)
"""


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True, capture_output=True, text=True)


def forward(on: bool) -> None:
    command = ["ip", "netns", "exec", ROUTER, "sh", "-c", f"echo {int(on)} > /proc/sys/net/ipv4/ip_forward"]
    subprocess.run(command, check=True, capture_output=True, text=True)


@pytest.fixture
def network() -> Iterator[None]:
    """10.77.1.1 is the verifier, 10.77.2.1 the worker."""
    if shutil.which("ip") is None:
        pytest.skip("no `ip` program here: install iproute2")
    with ExitStack() as stack:
        try:
            for name in (VERIFIER, ROUTER, WORKER):
                ip(f"netns add {name}")
                stack.callback(ip, f"netns del {name}")
                ip(f"-n {name} link set lo up")
            for number, name in enumerate((VERIFIER, WORKER), 1):
                ip(f"-n {name} link add outside type veth peer name to{number} netns {ROUTER}")
                ip(f"-n {name} address add 10.77.{number}.1/24 dev outside")
                ip(f"-n {ROUTER} address add 10.77.{number}.254/24 dev to{number}")
                ip(f"-n {name} link set outside up")
                ip(f"-n {ROUTER} link set to{number} up")
                ip(f"-n {name} route add default via 10.77.{number}.254")
            forward(True)
        except subprocess.CalledProcessError as error:
            pytest.skip(f"network namespaces are not permitted here: {error.stderr.strip()}")
        yield


def attempts() -> set[str]:
    """Local ports from which the verifier is connecting now."""
    table = subprocess.run(
        ["ip", "netns", "exec", VERIFIER, "cat", "/proc/net/tcp"], check=True, capture_output=True, text=True
    ).stdout
    rows = [line.split() for line in table.splitlines()[1:]]
    return {row[1] for row in rows if row[3] == SYN_SENT and row[2].endswith(f":{PORT:04X}")}


def started(stack: ExitStack, namespace: str, program: str, *arguments: str) -> Callable[[], str]:
    """Run a program in a namespace; the result gives the first word of its next line."""
    command = ["ip", "netns", "exec", namespace, sys.executable, "-c", program, *arguments]
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    output, words = process.stdout, queue.SimpleQueue[str]()
    assert output is not None
    threading.Thread(target=lambda: [words.put(line.split()[0]) for line in output], daemon=True).start()
    return lambda: words.get(timeout=LIMIT_S)


@pytest.mark.expensive
@pytest.mark.parametrize("scheme", ["tcp", pytest.param("plain+tcp", marks=pytest.mark.slow)])
def test_a_verifier_goes_on_trying_while_the_network_is_cut(network: None, scheme: str, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("0123456789abcdef")
    endpoint = f"{scheme}://10.77.2.1:{PORT}"
    with ExitStack() as stack:
        assert started(stack, WORKER, WORKER_PROGRAM, endpoint, str(secret))() == "ready"
        state = started(stack, VERIFIER, VERIFIER_PROGRAM, endpoint)
        assert state() == "up"
        forward(False)
        assert state() == "down"
        seen: set[str] = set()
        until = time.monotonic() + LIMIT_S
        while len(seen) < 4:
            assert time.monotonic() < until, f"attempts from {seen or 'nowhere'} alone"
            seen |= attempts()
        forward(True)
        assert state() == "up"
