"""A peer that leaves between two parts of a ZeroMQ message costs that message and no other."""

import time
from contextlib import closing

import pytest
from transport_ends import ping, send_up

from dspark_proto.transports.zmq import ZmqClient, ZmqServer
from tests.support.processes import wait_until


class Interrupted:
    """A socket whose peer leaves after `parts` parts. Sending goes on when `wait_for_notice` has returned."""

    def __init__(self, socket, peer, parts, wait_for_notice):
        self.socket = socket
        self.peer = peer
        self.parts = parts
        self.wait_for_notice = wait_for_notice

    def __getattr__(self, name):
        return getattr(self.socket, name)

    def send(self, part, flags):
        self.socket.send(part, flags)
        self.parts -= 1
        if self.parts == 0:
            self.peer.close()
            self.wait_for_notice()


@pytest.mark.parametrize("parts", [1, 2, 3])
def test_the_message_after_a_cut_one_reaches_the_next_worker(parts):
    first = ZmqServer()
    with closing(ZmqClient(first.endpoint)) as client:
        send_up(first, client, ping(1))

        def wait_for_failed_reconnection():
            wait_until(lambda: "nobody listens" in (client.trouble or ""))
            time.sleep(0.01)  # a socket looks for news at most once in about a millisecond

        client._socket = Interrupted(client._socket, first, parts, wait_for_failed_reconnection)
        # The library either refuses the remaining parts or discards them, so the result may be either.
        client.send([ping(2)] * 4)
        with closing(ZmqServer(first.endpoint)) as second:
            assert [frame for _, frame in send_up(second, client, ping(3))] == [ping(3)]


@pytest.mark.parametrize("parts", [1, 2, 4])
def test_the_message_after_a_cut_one_reaches_another_verifier(parts):
    with closing(ZmqServer()) as server, closing(ZmqClient(server.endpoint)) as staying:
        leaving = ZmqClient(server.endpoint)
        gone, there = (send_up(server, client, ping(1))[0][0] for client in (leaving, staying))
        # A server reports no disconnection. Where it has not noticed this one in time, the test only shows less.
        server._socket = Interrupted(server._socket, leaving, parts, lambda: time.sleep(0.2))
        server.send(gone, [ping(2)] * 4)
        assert server.send(there, [ping(3)])
        assert [bytes(frame) for frame in staying.poll(60_000)] == [ping(3)]
