"""A shared secret encrypts each TCP transport, and whoever is on the path can cost only the link that it touches."""

import re
import socket
from contextlib import ExitStack, closing
from copy import replace
from pathlib import Path

import pytest
from transport_ends import SHARED_SECRET, ping

from dspark_proto.transports import open_client, open_server, zmq
from dspark_proto.transports.endpoint import parse_address
from dspark_proto.transports.secret_keys import derive_key
from tests.support.forwarder import Forwarder
from tests.support.processes import wait_until

pytestmark = pytest.mark.system


class Network:
    """A worker's transport that echoes, a forwarder in front of it, and a bystander that is connected directly."""

    def __init__(self, stack, scheme):
        self._stack = stack
        self.server = stack.enter_context(closing(open_server(f"{scheme}://127.0.0.1:0", SHARED_SECRET)))
        self.port = parse_address(self.server.endpoint).port
        self.forwarder = stack.enter_context(closing(Forwarder(self.port)))
        self.forwarded = f"{scheme}://127.0.0.1:{self.forwarder.port}"
        self.received = []
        self._bystander = self.connect(self.server.endpoint)
        self._bystander_name = self.echo(self._bystander, ping(0))

    def connect(self, address, security=SHARED_SECRET):
        return self._stack.enter_context(closing(open_client(address, security)))

    def serve(self):
        for arrival in self.server.poll(5):
            self.received.append((arrival.peer, bytes(arrival.frame)))
            self.server.send(arrival.peer, [arrival.frame])

    def echo(self, client, frame):
        """Repeat `frame` until it comes back, and return the name of its connection."""

        def has_come_back():
            client.send([frame])
            self.serve()
            return frame in map(bytes, client.poll(5))

        wait_until(has_come_back)
        return next(peer for peer, received in reversed(self.received) if received == frame)

    def assert_bystander_is_unharmed(self):
        assert self.echo(self._bystander, ping(999)) == self._bystander_name


@pytest.fixture(params=["tcp", "plain+tcp"])
def network(request, monkeypatch):
    monkeypatch.setattr(zmq, "_RENEW_S", 0.5)
    with ExitStack() as stack:
        yield Network(stack, request.param)


def test_the_keys_are_those_of_the_standard():
    spec = (Path(__file__).parents[2] / "proto" / "SPEC.md").read_text()
    examples = re.findall(r"^\| `((?:curve|tls) \w+)` \|.*`([0-9a-f]{64})` \|$", spec, re.M)
    assert len(examples) == 3
    assert examples == [(name, derive_key(b"0123456789abcdef", name).hex()) for name, _ in examples]


@pytest.mark.parametrize("upstream", [True, False])
def test_a_flipped_bit_ends_its_connection_and_the_link_comes_back(network, upstream):
    client = network.connect(network.forwarded)
    first_name = network.echo(client, ping(1))
    network.forwarder.flip_next(upstream=upstream)
    wait_until(lambda: network.echo(client, ping(2)) != first_name)
    assert {frame for _, frame in network.received} == {ping(0), ping(1), ping(2)}
    network.assert_bystander_is_unharmed()


def test_a_replayed_connection_delivers_nothing(network):
    client = network.connect(network.forwarded)
    name = network.echo(client, ping(1))
    with socket.create_connection(("127.0.0.1", network.port)) as replayer:
        replayer.sendall(bytes(network.forwarder.upstream[-1]))
        replayer.setblocking(False)

        def is_closed():
            network.serve()
            try:
                return not replayer.recv(1 << 16)
            except OSError as error:
                return not isinstance(error, BlockingIOError)

        wait_until(is_closed)
    assert {peer for peer, frame in network.received if frame == ping(1)} == {name}
    network.assert_bystander_is_unharmed()


@pytest.mark.parametrize("change", [{"pinned_psk": b"another secret of 16"}, {"private_network": True}])
def test_a_wrong_secret_or_a_link_in_the_clear_delivers_nothing(network, change):
    stranger = network.connect(network.forwarded, replace(SHARED_SECRET, **change))

    def is_refused():
        stranger.send([ping(1)])
        network.serve()
        assert not stranger.poll(5)
        return "--secret-file" in (stranger.trouble or "")

    wait_until(is_refused)
    network.assert_bystander_is_unharmed()
    assert ping(1) not in {frame for _, frame in network.received}


@pytest.mark.parametrize("scheme", ["tcp", "plain+tcp"])
def test_a_verifier_sends_no_frame_to_a_worker_in_the_clear(scheme):
    with (
        closing(open_server(f"{scheme}://127.0.0.1:0")) as server,
        closing(open_client(server.endpoint, SHARED_SECRET)) as client,
    ):

        def has_given_up():
            assert not client.send([ping(1)])
            assert not server.poll(5)
            return "--private-network" in (client.trouble or "")

        wait_until(has_given_up)


def test_a_worker_does_not_blame_the_secret_of_a_verifier_with_private_network():
    refusals = []
    with (
        closing(open_server("plain+tcp://127.0.0.1:0", SHARED_SECRET)) as server,
        closing(open_client(server.endpoint, replace(SHARED_SECRET, private_network=True))) as client,
    ):
        server.on_refusal = lambda host, kind, reason: refusals.append(reason)

        def has_probed():
            client.send([ping(1)])
            server.poll(5)
            client.poll(5)
            return "the worker encrypts" in (client.trouble or "")

        wait_until(has_probed)
        server.poll(50)
    assert refusals
    assert all("--private-network" in reason for reason in refusals)
