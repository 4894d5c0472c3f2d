"""A host and a guest in this process, on loopback, where neither announces or searches anything."""

import queue
import random
import socket
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import zmq
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.pairing.network import sockets
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.guest import Connected, PairingGuest
from dspark.app.pairing.network.host import PairingHost
from dspark.app.pairing.network.store import PairingStore
from dspark_proto.join.messages import DRAFTS
from tests.support.processes import wait_until

PATIENCE_S = 60


def free_place():
    """Two ports in a row, below those that the system hands out by itself."""
    while True:
        place = HostAddress("127.0.0.1", random.SystemRandom().randrange(20000, 30000))
        with suppress(OSError), socket.create_server(place), socket.create_server((place.host, place.port + 1)):
            return place


@contextmanager
def bare_guest(machines, **options):
    """A paired machine's connection, with nothing behind it."""
    public, secret = machines.second.keys
    with zmq.Context() as context, sockets.create_link_socket(context, secret) as dealer:
        dealer.curve_publickey, dealer.curve_serverkey = public, machines.first.keys[0]
        dealer.rcvtimeo = 1000 * PATIENCE_S
        for name, value in options.items():
            setattr(dealer, name, value)
        dealer.connect(machines.place.endpoint)
        yield dealer


def listens(host, port):
    with suppress(ConnectionError), socket.create_connection((host, port)):
        return True
    return False


def echo(request):
    own, far = socket.socketpair()

    def run():
        with own, suppress(OSError):
            while data := own.recv(1 << 16):
                own.sendall(data)

    threading.Thread(target=run, daemon=True).start()
    return far


def dial(first, admits=lambda connected: True):
    listener = socket.create_server(("127.0.0.1", 0))
    first.forward(first.guests[0].key, DRAFTS, listener, admits)
    return socket.create_connection(listener.getsockname(), 60)


def says_back(connected, text=b"round"):
    with suppress(ConnectionError):
        connected.sendall(text)
        return connected.recv(len(text)) == text
    return False


class Joiner:
    def __init__(self, store, host, typed, services):
        self.events = queue.SimpleQueue()
        self.guest = PairingGuest(store, services, self.events.put)
        self.guest.start(host, typed)

    def next(self, kind):
        while not isinstance(event := self.events.get(timeout=PATIENCE_S), kind):
            assert not isinstance(event, Exception), event
        return event


class Machines:
    def __init__(self, folder, stack):
        self.first, self.second = PairingStore(folder / "first"), PairingStore(folder / "second")
        self.folder, self.place, self._stack = folder, free_place(), stack

    def host(self, services=None, **options):
        return self._stack.enter_context(closing(PairingHost(self.first, self.place, services or {}, **options)))

    def join(self, code=None, place=None, store=None, services=None):
        store = store or self.second
        joiner = Joiner(store, code or store.pairings("host")[0], place or (code and self.place), services or {})
        self._stack.callback(joiner.guest.close)
        return joiner

    def paired(self, host_services=None, guest_services=None):
        host = self.host(host_services, invite=True)
        joiner = self.join(host.code, services=guest_services)
        assert joiner.next(Connected).is_new
        wait_until(lambda: any(guest.address for guest in host.guests))
        return host, joiner

    def are_unpaired(self):
        return self.first.pairings() == self.second.pairings() == []


@pytest.fixture
def machines(tmp_path):
    with ExitStack() as stack:
        yield Machines(tmp_path, stack)


def run_pairings(store, *arguments):
    """Run `dspark pairings` on a store's folder."""
    return CliRunner().invoke(cli.app, ["pairings", *arguments], env={"DSPARK_PAIRINGS": str(store.folder)})
