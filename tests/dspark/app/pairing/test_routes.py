"""Announcements and the choice of a route, between two network namespaces that a cable and Wi-Fi connect."""

import ipaddress
import time
from contextlib import closing

import pytest
import zeroconf

from dspark.app.pairing import inviting
from dspark.app.pairing.network import dialing, discovery, guest, networks
from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.guest import Connected, Disconnected
from dspark.app.pairing.network.host import PairingHost
from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE
from dspark.startup.settings import JoiningOptions
from dspark_proto.join.messages import COMPUTE, MEMORY
from tests.dspark.app.launcher import hosts
from tests.dspark.app.pairing.conftest import Joiner, echo, says_back
from tests.support.processes import wait_until

pytestmark = pytest.mark.system
CABLE, WIFI = HostAddress("10.1.0.1"), HostAddress("10.2.0.1")


class Two:
    """Starts hosts and guests in this process. Their threads inherit the namespace of the thread that makes them."""

    def __init__(self, machines):
        hosts.need("unshare", "nsenter", "ip")
        self.machines = machines
        self.desktop, self.laptop = (self.keep(hosts.Host(name, machines.folder)) for name in ("desktop", "laptop"))
        for net, name in enumerate(["eth0", "wlan0"], 1):
            self.desktop.sh(f"ip link add {name} type veth peer name {name} netns {self.laptop.holder.pid}")
            for number, machine in enumerate([self.desktop, self.laptop], 1):
                machine.sh(
                    f"ip addr add 10.{net}.0.{number}/24 dev {name}; ip link set {name} up;"
                    f"ip addr add fd7{net}::{number}/64 dev {name} nodad"
                )

    def keep(self, resource):
        return self.machines._stack.enter_context(closing(resource))

    def serve(self, port=7780, **options):
        address = HostAddress("0.0.0.0", port)
        return self.keep(self.desktop.submit(lambda: PairingHost(self.machines.first, address, {}, **options)).result())

    def join(self, host, given=None, service=MEMORY):
        joiner = self.laptop.submit(Joiner, self.machines.second, host, given, {service: echo}).result()
        self.keep(joiner.guest)
        return joiner

    def announcements(self, ip):
        """Return what the laptop hears of dspark on the network in which it has this address."""
        names = set()

        def note(name, state_change, **_):
            # A host takes a new name whenever its announcement changes, and nothing answers for the old one.
            if state_change is zeroconf.ServiceStateChange.Removed:
                names.discard(name)
            else:
                names.add(name)

        def resolve(mdns):
            infos = [mdns.get_service_info(discovery.SERVICE_TYPE, name, 500) for name in list(names)]
            return all(infos) and infos

        def browse():
            with zeroconf.Zeroconf([ip]) as mdns:
                zeroconf.ServiceBrowser(mdns, discovery.SERVICE_TYPE, [note])
                wait_until(lambda: names)
                time.sleep(0.3)
                return wait_until(lambda: resolve(mdns))

        return self.laptop.submit(browse).result()


@pytest.fixture
def two(machines, monkeypatch):
    monkeypatch.setattr(dialing, "SEARCH_TIMEOUT_S", 60)
    monkeypatch.setattr(guest, "BETTER_ROUTE_INTERVAL_S", 0.1)
    monkeypatch.setattr("psutil.PROCFS_PATH", "/proc/thread-self")  # or it lists the main thread's interfaces
    return Two(machines)


@pytest.mark.parametrize("release", ["0.6", None])
def test_a_network_learns_only_its_own_address_and_no_fingerprint(two, release):
    store = two.machines.first
    store.update(store.add("guest", b"1" * 32, "laptop").seen_now(release=release))
    two.serve()
    (on_cable,), (on_wifi,) = map(two.announcements, ["10.1.0.2", "10.2.0.2"])
    assert (on_cable.parsed_addresses(), on_wifi.parsed_addresses()) == ([CABLE.host], [WIFI.host])
    shared = dict(on_cable.decoded_properties.items() & on_wifi.decoded_properties.items())
    assert shared == {}


@pytest.mark.expensive
def test_a_guest_moves_to_a_cable_but_not_while_it_lends(two):
    two.laptop.sh("ip link set eth0 down")
    host = two.serve(invite=True)
    joiner = two.join(host.code)
    assert joiner.next(Connected).address == WIFI
    with host.open(host.guests[0].key, MEMORY) as lent:
        assert says_back(lent)
        two.laptop.sh("ip link set eth0 up")
        two.announcements("10.1.0.2")
        time.sleep(1)
        assert says_back(lent)
    assert joiner.next(Connected).address == CABLE


@pytest.fixture
def computing(two, monkeypatch):
    """Return a guest that computes over the cable, and its stream. No silence ends their link."""
    for name in ("SILENCE_S", "COMPUTING_SILENCE_S"):
        monkeypatch.setattr(f"dspark_proto.join.session.{name}", 3600)
    monkeypatch.setattr(guest, "SILENCE_S", 1.5)
    two.laptop.sh("ip link set wlan0 down")
    host = two.serve(invite=True)
    joiner = two.join(host.code, service=COMPUTE)
    assert joiner.next(Connected).address == CABLE
    wait_until(lambda: host.guests[0].services)
    stream = two.keep(host.open(host.guests[0].key, COMPUTE))
    assert says_back(stream)
    return joiner, stream


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("machine", "change", "address"),
    [
        ("laptop", "ip link set eth0 down; ip link set wlan0 up", WIFI),
        ("laptop", "ip addr flush eth0; ip addr add 10.1.0.22/24 dev eth0", CABLE),
        ("desktop", "ip addr flush eth0; ip addr add 10.1.0.11/24 dev eth0", HostAddress("10.1.0.11")),
    ],
    ids=["cable", "own-address", "hosts-address"],
)
def test_a_guest_that_computes_does_not_wait_for_a_route_that_is_gone(two, computing, machine, change, address):
    joiner, _ = computing
    getattr(two, machine).sh(change)
    assert joiner.next(Connected).address == address


@pytest.mark.expensive
def test_a_guest_that_computes_keeps_a_silent_link_whose_route_works(two, computing, monkeypatch):
    _, stream = computing
    dial_detour = dialing.PairingDialer.dial_detour
    detours = []

    async def note_detour(dialer, destination, discovered, current):
        knows_wifi = WIFI in discovered
        detour = await dial_detour(dialer, destination, discovered, current)
        if knows_wifi:
            detours.append(detour)
        return detour

    monkeypatch.setattr(dialing, "HANDSHAKE_TIMEOUT_S", 60)
    monkeypatch.setattr(dialing.PairingDialer, "dial_detour", note_detour)
    monkeypatch.setattr(guest, "SILENCE_S", -1)
    two.laptop.sh("ip link set wlan0 up")
    wait_until(lambda: detours)
    assert detours[0] is None
    assert says_back(stream)


def plug_into_one_subnet(switch_side, cabled_side, number):
    """Make a switch of one machine's links, and return what plugs the other's cable into the subnet of its Wi-Fi."""
    for machine in (switch_side, cabled_side):
        machine.sh("ip addr flush eth0; ip addr flush wlan0")
    switch_side.sh(
        "ip link add lan up type bridge mcast_snooping 0; ip link set eth0 master lan; ip link set wlan0 master lan;"
        f"ip addr add 10.2.0.{3 - number}/24 dev lan"
    )
    cabled_side.sh(f"ip addr add 10.2.0.{number}/24 dev wlan0 metric 600")
    return lambda: cabled_side.sh("ip addr add 10.2.0.11/24 dev eth0 metric 100")


def test_a_guest_moves_to_the_hosts_cable_in_the_subnet_of_its_wifi(two):
    plug = plug_into_one_subnet(two.laptop, two.desktop, 1)
    joiner = two.join(two.serve(invite=True).code)
    assert joiner.next(Connected).address == WIFI
    plug()
    assert joiner.next(Connected).address == HostAddress("10.2.0.11")


def test_a_guest_moves_to_its_own_cable_in_the_subnet_of_its_wifi(two):
    plug = plug_into_one_subnet(two.desktop, two.laptop, 2)
    host = two.serve(invite=True)
    two.join(host.code).next(Connected)
    wait_until(lambda: host.guests[0].address == "10.2.0.2")
    plug()
    wait_until(lambda: host.guests[0].address == "10.2.0.11")


def test_a_guest_returns_to_the_given_address_and_never_to_another_port(two):
    given = WIFI._replace(port=7790)
    host = two.serve(given.port, invite=True)
    joiner = two.join(host.code, given)
    assert joiner.next(Connected).address == given
    other = two.serve()
    host.close()
    wait_until(lambda: "only on another port" in joiner.next((Connected, Disconnected)).reason)
    two.laptop.sh("ip link set wlan0 down")
    two.serve(given.port)
    assert joiner.next(Connected).address == CABLE._replace(port=given.port)
    two.laptop.sh("ip link set wlan0 up")
    assert joiner.next(Connected).address == given
    assert other.guests[0].address is None


def test_the_default_address_takes_a_guest_over_ipv6(two):
    assert two.join(two.serve(invite=True).code, HostAddress("fd71::1")).next(Connected).is_new


def test_dead_addresses_do_not_hold_up_the_pairing(two, monkeypatch):
    async def search(selects, candidates):
        candidates |= {HostAddress("10.1.0.9"): False, CABLE: False}

    monkeypatch.setattr(discovery, "search", search)
    monkeypatch.setattr("dspark.app.pairing.network.invitation.CONNECT_TIMEOUT_S", 600)
    two.laptop.sh("ip neigh add 10.1.0.9 lladdr 02:00:00:00:00:09 dev eth0")
    assert two.join(two.serve(invite=True).code).next(Connected).address == CABLE


def test_a_server_that_is_away_from_its_address_starts_and_listens_once_it_is_back(two, monkeypatch):
    first, second = two.machines.first, two.machines.second
    first.add("guest", second.public_key, "laptop")
    monkeypatch.setenv(FOLDER_VARIABLE, str(first.folder))
    hosting = inviting.hosting(JoiningOptions(join_listen="10.1.0.7"), {})
    two.desktop.submit(two.machines._stack.enter_context, hosting).result()
    two.desktop.sh("ip addr add 10.1.0.7/24 dev eth0")
    two.join(second.add("host", first.public_key, "desktop"), HostAddress("10.1.0.7")).next(Connected)


def test_the_best_routes_stay_among_many_candidates(monkeypatch):
    kinds = [("tailscale0", 10000), ("Wi-Fi", 1200), ("en0", 0), ("enp3s0", 1000), ("Ethernet 2", 2500)]
    interfaces = [
        networks.NetworkInterface(networks.rank_interface(*kind), [ipaddress.IPv4Interface(f"10.{net}.0.2/24")])
        for net, kind in enumerate(kinds)
    ]
    monkeypatch.setattr(networks, "list_interfaces", lambda: interfaces)
    candidates = {}
    for net in range(60):
        discovery.add_candidates(candidates, {HostAddress(f"10.{net}.0.1"): False})
    assert [address.host for address in candidates][:5] == [f"10.{net}.0.1" for net in (4, 3, 2, 1, 59)]
    assert len(candidates) == discovery.MAX_CANDIDATES
