"""A worker's name comes late, and moves, as a pod's does. The resolver is made up, and knows loopback alone."""

import socket
import threading
from contextlib import ExitStack, closing
from copy import replace

import pytest
from transport_ends import KINDS, ping, send_up, spin_until

from dspark_proto.transports import dialer, open_client
from dspark_proto.transports.endpoint import parse_address
from tests.support.link_keys import make_keys

NAME = "elsewhere"  # one of the test certificates has it


class Resolver:
    def __init__(self):
        self.address, self.answers, self.threads = None, threading.Event(), set()
        self.answers.set()

    def __call__(self, host, port, *_, **__):
        if host != NAME:
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]
        self.threads.add(threading.current_thread())
        assert self.answers.wait(60)
        if self.address is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", self.address)]

    def point_at(self, server):
        self.address = ("127.0.0.1", parse_address(server.endpoint).port)
        return server


@pytest.fixture
def resolver(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", resolver := Resolver())
    monkeypatch.setattr(dialer, "_LOOKUP_S", 0.02)
    yield resolver
    resolver.answers.set()


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return make_keys(tmp_path_factory.mktemp("keys"))


@pytest.mark.parametrize("kind", [one for one in KINDS if one.name in ("tcp", "tls", "ucx")], ids=lambda one: one.name)
def test_a_worker_is_found_when_its_name_appears_and_again_when_it_moves(kind, keys, resolver):
    if kind.name == "tls":
        kind = replace(kind, server_security=lambda keys: keys.tls_of(NAME))
    with ExitStack() as stack:
        first, second = (stack.enter_context(closing(kind.server(keys))) for _ in range(2))
        security = replace(kind.client_security(keys), private_network=kind.name == "ucx")
        client = stack.enter_context(closing(open_client(f"{kind.scheme}://{NAME}:1", security)))
        spin_until(lambda: client.poll(10) or "elsewhere has no address" in (client.trouble or ""))
        for server in (first, second):
            resolver.point_at(server)
            assert send_up(server, client, ping(1))[0][1] == ping(1)
            client._dialer.settle()
            server.close()
            spin_until(lambda: client.poll(10) or client.trouble)
    assert threading.current_thread() not in resolver.threads


@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_a_broken_resolver_hides_no_worker_that_has_not_moved(fault, keys, resolver):
    tcp = KINDS[1]
    with closing(open_client(f"plain+tcp://{NAME}:1")) as client:
        with closing(resolver.point_at(tcp.server(keys))) as server:
            send_up(server, client, ping(1))
        port = resolver.address[1]
        if fault == "hangs":
            resolver.answers.clear()
        else:
            resolver.address = None
        spin_until(lambda: client.poll(10) or client.trouble)
        with closing(tcp.server(keys, port)) as server:
            assert send_up(server, client, ping(2))[0][1] == ping(2)


def test_a_resolver_that_hangs_is_named_and_asked_once(resolver):
    resolver.answers.clear()
    with closing(open_client(f"plain+tcp://{NAME}:1")) as client:
        spin_until(lambda: client.poll(10) or client._dialer.pause_s > 0.15)
        assert "the resolver has not answered for elsewhere" in client.trouble
    assert len(resolver.threads) == 1
