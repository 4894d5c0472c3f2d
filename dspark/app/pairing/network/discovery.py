"""Finds servers (*hosts*) on the local network with mDNS, so that `dspark join` (a *guest*) needs no address.

An *invitation* is an open pairing code, whose leading number is public.

A host makes a separate announcement on each network, with only its addresses there and under a random name. Its TXT
properties are the number of an open invitation, and a *tag*: an HMAC of that name, keyed by the host's public key. Its
guests know that key. Others cannot tell that two announcements come from the same machine. An announcement on Wi-Fi
is marked, because the host's Wi-Fi and cable may be in the same subnet, so that the address does not tell them apart.

Anyone can announce anything, so a discovered address is only a candidate. The code or the key authenticates the host.
"""

import asyncio
import hmac
import ipaddress
import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, cast

import zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from dspark.app.pairing.network import networks
from dspark.app.pairing.network.addresses import ALL_INTERFACES, MAX_LINK_PORT, HostAddress
from dspark.app.pairing.network.networks import RouteMedium, RouteRank
from dspark.process.output import logs

logger = logging.getLogger(__name__)
logging.getLogger("zeroconf").setLevel(logging.ERROR)  # it logs a traceback whenever a local address disappears

SERVICE_TYPE = "_dspark._tcp.local."
POLL_INTERVAL_S = 1.0
MAX_CANDIDATES = 32
_POLLS_PER_BROWSER = 20
_RESOLVE_TIMEOUT_MS = 3000
_WIFI_PROPERTY = "wifi"
_CLOUD_METADATA_IP = "169.254.169.254"

AnnouncementFilter = Callable[[str, Mapping[str, str | None]], bool]
"""A function that selects announcements by their name and their properties."""
Candidates = dict[HostAddress, bool]
"""The addresses that were announced, the best first, each mapped to whether it is the host's Wi-Fi address."""


def local_addresses(host: str = ALL_INTERFACES) -> list[str]:
    """Return the IPv4 addresses at which other machines may reach a socket that is bound to `host`."""
    return sorted({str(address.ip) for interface in _select_interfaces(host) for address in interface.addresses})


def _select_interfaces(host: str) -> list[networks.NetworkInterface]:
    """Return the interfaces on which a socket that is bound to `host` listens, with only those addresses."""
    selected_interfaces = []
    for rank, addresses in networks.list_interfaces():
        if bound_addresses := [address for address in addresses if host in (ALL_INTERFACES, "::", str(address.ip))]:
            rank_without_speed = RouteRank(rank.medium)  # a change of speed must not trigger a new announcement
            selected_interfaces.append(networks.NetworkInterface(rank_without_speed, bound_addresses))
    return selected_interfaces


def compute_tag(host_key: bytes, name: str) -> str:
    """Return the tag by which a paired guest recognises its host's announcement with this `name`."""
    return hmac.digest(host_key, f"dspark join tag {name}".encode(), "sha256").hex()[:16]


def select_host(host_key: bytes) -> AnnouncementFilter:
    """Return the filter for a paired host."""
    return lambda name, properties: properties.get("tag") == compute_tag(host_key, name)


def select_invitation(number: int) -> AnnouncementFilter:
    """Return the filter for a host whose open pairing code begins with `number`."""
    return lambda name, properties: properties.get("invitation") == str(number)


async def announce(address: HostAddress, host_key: bytes, get_properties: Callable[[], Mapping[str, str]]) -> None:
    """Announce a host until cancelled, and start over whenever its IP addresses or its properties change."""
    await _repeat_forever(lambda: _announce_until_change(address, host_key, get_properties))


async def search(matches: AnnouncementFilter, candidates: Candidates) -> None:
    """Search until cancelled, and keep in `candidates` the latest addresses of the selected hosts."""
    await _repeat_forever(lambda: _browse(matches, candidates))


@asynccontextmanager
async def searching(matches: AnnouncementFilter, *, enabled: bool) -> AsyncIterator[Candidates]:
    """Yield the candidates that `search` finds in the background."""
    candidates: Candidates = {}
    if not enabled:
        yield candidates
        return
    task = asyncio.create_task(search(matches, candidates))
    try:
        yield candidates
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _repeat_forever(work: Callable[[], Awaitable[None]]) -> None:
    """Repeat `work`, even after errors: zeroconf fails when a network goes away, and nothing watches this task."""
    while True:
        try:
            await work()
        except Exception as error:
            logger.warning("mDNS has failed, and is restarting: %r", error, extra=logs.event("mdns", cause="error"))
            await asyncio.sleep(POLL_INTERVAL_S)


async def _announce_until_change(
    address: HostAddress, host_key: bytes, get_properties: Callable[[], Mapping[str, str]]
) -> None:
    interfaces = _select_interfaces(address.host)
    properties = dict(get_properties())

    async def announce_on(interface: networks.NetworkInterface) -> None:
        addresses = interface.addresses
        wifi_property = {_WIFI_PROPERTY: "1"} if interface.rank.medium is RouteMedium.WIRELESS else {}
        ips = [str(interface_address.ip) for interface_address in addresses]
        async with _open_mdns(ips) as mdns:
            if mdns is None:
                return
            await mdns.zeroconf.async_wait_for_start()
            for reader in mdns.zeroconf.engine.readers:
                reader.transport.set_protocol(_SubnetFilter(reader.transport.get_protocol(), addresses))
            # A random name collides with no other host, and no mDNS cache holds a stale address for it.
            name = f"dspark-{secrets.token_hex(6)}"
            info = AsyncServiceInfo(
                SERVICE_TYPE,
                f"{name}.{SERVICE_TYPE}",
                address.port,
                properties={**properties, **wifi_property, "tag": compute_tag(host_key, name)},
                server=f"{name}.local.",
                parsed_addresses=ips,
            )
            broadcast = await mdns.async_register_service(info, cooperating_responders=True)
            await broadcast
            await has_changed.wait()

    has_changed = asyncio.Event()
    async with asyncio.TaskGroup() as announcers:
        for interface in interfaces:
            announcers.create_task(announce_on(interface))
        while interfaces == _select_interfaces(address.host) and properties == get_properties():
            await asyncio.sleep(POLL_INTERVAL_S)
        has_changed.set()


class _SubnetFilter(asyncio.DatagramProtocol):
    """Passes on only the datagrams from one interface's subnets.

    zeroconf hears the queries of all interfaces, and would answer by unicast with this interface's addresses.
    """

    def __init__(self, protocol: asyncio.BaseProtocol, addresses: list[ipaddress.IPv4Interface]) -> None:
        self._protocol = cast(asyncio.DatagramProtocol, protocol)
        self._addresses = addresses

    def datagram_received(self, data: bytes, addr: tuple[str | Any, int]) -> None:
        sender = ipaddress.ip_address(addr[0])
        if any(sender in address.network for address in self._addresses):
            self._protocol.datagram_received(data, addr)


async def _browse(matches: AnnouncementFilter, candidates: Candidates) -> None:
    """Run one mDNS browser for a limited time, or until this machine's IP addresses change.

    A browser queries less and less often, and misses what is announced while the machine sleeps. A new one asks again.
    """
    ips = local_addresses()
    async with _open_mdns(ips) as mdns, asyncio.TaskGroup() as resolvers:

        def on_service(name: str, state_change: zeroconf.ServiceStateChange, **_: object) -> None:
            if mdns is not None and state_change is not zeroconf.ServiceStateChange.Removed:
                with suppress(RuntimeError):  # the task group is shutting down
                    resolvers.create_task(_resolve(mdns, name, matches, candidates))

        browser = AsyncServiceBrowser(mdns.zeroconf, SERVICE_TYPE, handlers=[on_service]) if mdns else None
        try:
            for _ in range(_POLLS_PER_BROWSER):
                await asyncio.sleep(POLL_INTERVAL_S)
                if ips != local_addresses():
                    break
        finally:
            if browser is not None:
                await browser.async_cancel()


async def _resolve(mdns: AsyncZeroconf, name: str, matches: AnnouncementFilter, candidates: Candidates) -> None:
    """Add the addresses of the service `name` to `candidates`, if the filter selects it."""
    with suppress(zeroconf.Error):  # anyone can announce a malformed name
        info = AsyncServiceInfo(SERVICE_TYPE, name)
        is_resolved = await info.async_request(mdns.zeroconf, _RESOLVE_TIMEOUT_MS)
        if not is_resolved or not matches(name.partition(".")[0], info.decoded_properties):
            return
        if not info.port or info.port > MAX_LINK_PORT:
            return
        ips = filter(_is_safe_to_dial, info.parsed_addresses(zeroconf.IPVersion.V4Only))
        is_on_wifi = _WIFI_PROPERTY in info.decoded_properties
        add_candidates(candidates, {HostAddress(ip, info.port): is_on_wifi for ip in ips})


def add_candidates(candidates: Candidates, new_candidates: Candidates) -> None:
    """Merge `new_candidates` into `candidates`. The best routes come first, and among equal ones the newest."""
    interfaces = networks.list_interfaces()
    older_candidates = [
        (address, is_on_wifi) for address, is_on_wifi in candidates.items() if address not in new_candidates
    ]
    merged = sorted(
        [*new_candidates.items(), *older_candidates],
        key=lambda candidate: networks.rank_route(candidate[0].host, interfaces),
    )
    candidates.clear()
    candidates.update(merged[:MAX_CANDIDATES])


def _is_safe_to_dial(ip: str) -> bool:
    """Return False for an address that would direct the guest to its own services, or to a cloud's metadata service."""
    parsed = ipaddress.ip_address(ip)
    return not (parsed.is_loopback or parsed.is_unspecified or parsed.is_multicast or ip == _CLOUD_METADATA_IP)


@asynccontextmanager
async def _open_mdns(ips: list[str]) -> AsyncIterator[AsyncZeroconf | None]:
    """Join the mDNS multicast group on these interfaces. Yield None if there are none, or if the system refuses."""
    mdns = None
    if ips:
        try:
            mdns = AsyncZeroconf(interfaces=ips, ip_version=zeroconf.IPVersion.V4Only)
        except (OSError, RuntimeError) as error:
            logger.warning("mDNS does not work here (%s): give `dspark join` the first machine's address", error)
    try:
        yield mdns
    finally:
        if mdns is not None:
            await mdns.async_close()
