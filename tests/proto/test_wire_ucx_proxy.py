"""The UCX proxy process: what it relays, and what its faults cannot do to the verifier."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

if sys.platform != "linux":
    pytest.skip("UCX exists only for Linux", allow_module_level=True)

from transport_ends import context_frame, ping, receive_down, send_up

from dspark_proto import ProposalReady, StepFailed, StepTimedOut
from dspark_proto.placement import PlacedFrame
from dspark_proto.transports import Security, TransportError, open_client, open_server, ucx_proxy
from dspark_proto.transports.base import NOBODY_LISTENS, ProxyLostError
from dspark_proto.transports.opening import open_isolated_client
from dspark_proto.transports.ucx_proxy import UcxProxyClient
from tests.proto.scribbling_proxy import FLOAT_ONE, HALVE_Q, LAYOUTS, OVERWRITE_ALL, PAUSE
from tests.support.processes import wait_until
from tests.support.proxy_faults import freeze, has_loaded_ucx, process_state
from tests.support.stub_verifier import Verifier
from tests.support.ucx import need_ucxx

pytestmark = pytest.mark.system

MIB = 2**20
UNUSED_ADDRESS = "ucx://127.0.0.1:1"


@pytest.fixture(autouse=True)
def patient_watchdog(monkeypatch):
    monkeypatch.setattr(ucx_proxy, "PROXY_SILENCE_S", 600)


@pytest.fixture
def server():
    need_ucxx()
    with closing(open_server("ucx://127.0.0.1:0")) as opened:
        yield opened


def count_staging_files():
    """Count this process's mappings and file descriptors of shared staging."""
    targets = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    return "".join([Path("/proc/self/maps").read_text(), *targets]).count("memfd:dspark-staging")


def test_frames_cross_in_order_and_never_reach_a_later_connection(server):
    with ThreadPoolExecutor() as short_lived:  # the proxy must outlive the thread that has opened it
        client = short_lived.submit(open_isolated_client, server.endpoint).result()
    with closing(client):
        frames = [*map(ping, range(300)), bytes(context_frame(17 * MIB)), ping(300)]
        arrived = send_up(server, client, *frames)
        assert [frame for _, frame in arrived] == frames
        assert server.send(arrived[0][0], frames)
        assert receive_down(server, client, len(frames)) == frames

        server.close()
        wait_until(lambda: not client.poll(1) and client.trouble == NOBODY_LISTENS)
        assert not client.send([ping(1)])
        with closing(open_server(server.endpoint)) as successor:
            send_up(successor, client, ping(2))
            first_connection_id = 1
            assert client._outbox.put(first_connection_id, [memoryview(ping(3))])
            assert [frame for _, frame in send_up(successor, client, ping(4))] == [ping(4)]

        client.process.kill()
        client.process.wait()
        assert not client.send([ping(5)])
        with pytest.raises(ProxyLostError, match="ended with signal 9"):
            client.poll(60_000)


def test_a_frozen_proxy_blocks_no_call_and_the_watchdog_leaves_nothing_of_it(server, monkeypatch):
    files_before = count_staging_files()
    with closing(open_isolated_client(server.endpoint)) as client:
        assert count_staging_files() > files_before
        send_up(server, client, ping(1))
        freeze(client.process.pid)
        for frame, attempts in ((context_frame(MIB), 17), (ping(2), 5000)):
            assert not all(client.send([frame]) for _ in range(attempts))
        assert not client.drains_to(MIB, 1)
        assert client.poll(1) == []

        monkeypatch.setattr(ucx_proxy, "PROXY_SILENCE_S", 0.05)
        with pytest.raises(ProxyLostError) as lost:
            wait_until(lambda: client.poll(10))
        assert lost.value.cause == "hung"
        assert client.process.wait(60) == -signal.SIGKILL
        assert count_staging_files() == files_before


def test_a_message_that_finds_no_memory_ends_the_connection_instead_of_blocking_it(server, monkeypatch):
    with closing(open_client(server.endpoint)) as client:
        send_up(server, client, ping(1))
        monkeypatch.setattr(client._link._sent, "take", lambda size: None)
        wait_until(lambda: client.try_send([ping(2)], 0) or client.poll(0) or client.connection_id != 1)
        assert client.connection_id is None


def hold_a_proxy(pipe):
    client = open_isolated_client(UNUSED_ADDRESS)
    pipe.send(client.process.pid)
    signal.pause()


def test_a_daemonic_process_gets_a_proxy_that_dies_with_it_even_when_frozen():
    need_ucxx()
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    parent = context.Process(target=hold_a_proxy, args=(theirs,), daemon=True)
    parent.start()
    theirs.close()
    try:
        proxy = ours.recv()
        assert has_loaded_ucx(proxy)
        assert not has_loaded_ucx(parent.pid)
        freeze(proxy)
        # Without a second member, the process group would be orphaned, and SIGHUP would end the proxy anyway.
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=proxy):
            parent.kill()
            wait_until(lambda: process_state(proxy) is None)
    finally:
        parent.kill()
        parent.join()


@pytest.mark.parametrize(
    ("source", "explanation"),
    [
        ("raise ImportError('no such module')", r"^ucxx is not usable \(no such module\): pip install 'ucxx-cu13"),
        ("import os; os._exit(3)", "the UCX proxy ended.* while it started"),
    ],
    ids=["missing", "crashing"],
)
def test_a_ucxx_that_cannot_be_loaded_is_explained_at_the_start(source, explanation, tmp_path, monkeypatch):
    (tmp_path / "ucxx.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(TransportError, match=explanation):
        open_isolated_client(UNUSED_ADDRESS)


def test_a_worker_beyond_loopback_is_reached_only_on_a_private_network(server):
    address = server.endpoint.replace("127.0.0.1", "127.1")  # it resolves to loopback, but counts as a host's name
    with pytest.raises(TransportError, match="UCX cannot be encrypted"):
        open_isolated_client(address)
    with closing(open_isolated_client(address, Security(private_network=True))) as client:
        assert [frame for _, frame in send_up(server, client, ping(1))] == [ping(1)]


def test_the_proxy_can_be_turned_off(server, monkeypatch):
    monkeypatch.setenv("DSPARK_UCX_PROXY", "0")
    with closing(open_isolated_client(server.endpoint)) as client:
        assert type(client).__name__ == "UcxClient"


class ScribbledLink:
    """A verifier's connection through the stand-in proxy."""

    def __init__(self, client, layout):
        self.client = client
        self.verifier = Verifier(client, layout, 1)
        self.connection = self.verifier.connection

    def command(self, frame):
        assert self.client.send([frame])
        wait_until(lambda: process_state(self.client.process.pid) == "T")
        self.client.process.send_signal(signal.SIGCONT)

    def start_round(self):
        """Send a STEP, and return when its whole reply lies in the shared staging."""
        assert self.client.send([self.connection.step(self.verifier.prepare(), time.monotonic_ns())])
        self.command(PAUSE)

    def receive(self):
        """Return the events of all frames that have arrived, and the frames of the last poll."""
        events = []
        last_frames = []
        while frames := self.client.poll(0):
            events += [event for frame in frames for event in self.connection.receive(frame, time.monotonic_ns())]
            last_frames = frames
        return events, last_frames


@pytest.fixture(params=LAYOUTS)
def link(request, monkeypatch):
    monkeypatch.setattr(ucx_proxy, "PROXY_MODULE", "tests.proto.scribbling_proxy")
    with closing(UcxProxyClient(request.param)) as client:
        yield ScribbledLink(client, LAYOUTS[request.param])


def test_a_proxy_that_writes_late_alters_no_validated_reply_and_a_torn_one_is_refused(link):
    link.start_round()
    (proposal,), frames = link.receive()
    assert isinstance(proposal, ProposalReady)
    assert isinstance(frames[0], PlacedFrame) == (link.client.endpoint == "dense")
    validated = [bytes(proposal.lease.block), *map(bytes, frames)]
    assert FLOAT_ONE in validated[0]
    link.command(OVERWRITE_ALL)
    assert bytes(link.client._inbox._staging[:MIB]) == b"\xff" * MIB
    assert [bytes(proposal.lease.block), *map(bytes, frames)] == validated

    link.start_round()
    link.command(HALVE_Q)
    (failure,), _ = link.receive()
    assert isinstance(failure, StepFailed)
    assert "CHECKSUM" in failure.code.name

    assert link.client.send([link.connection.ping(time.monotonic_ns())])
    link.command(OVERWRITE_ALL)
    with pytest.raises(ProxyLostError, match="corrupt"):
        link.receive()
    assert bytes(proposal.lease.block) == validated[0]


@pytest.mark.parametrize("link", ["dense"], indirect=True)
def test_a_reply_after_its_deadline_touches_no_lease(link):
    generation = link.connection.generation(0)
    link.start_round()
    (timeout,) = link.connection.expire(time.monotonic_ns() + 61 * 10**9)
    assert isinstance(timeout, StepTimedOut)
    assert link.connection.generation(0) > generation
    events, frames = link.receive()
    assert frames
    assert events == []
    assert not any(FLOAT_ONE in bytes(lease.storage) for lease in link.connection.staging.leases)
