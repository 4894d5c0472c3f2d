"""mDNS: a host announces where it listens, and a guest collects such hints. Anybody can announce anything."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress

import psutil
import zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from dspark.pairing.places import EVERYWHERE, Place
from dspark.process import logs

logger = logging.getLogger(__name__)
logging.getLogger("zeroconf").setLevel(logging.ERROR)  # it warns with a traceback of every address that has gone

SERVICE = "_dspark._tcp.local."
LOOK_S = 1.0
HINTS_MAX = 16
_RESOLVE_MS = 3000


def own_addresses(host: str = EVERYWHERE) -> list[str]:
    """The IPv4 addresses at which other machines may reach a socket that is bound to `host`."""
    is_up = {name for name, facts in psutil.net_if_stats().items() if facts.isup}
    found = [one for name, all_ in psutil.net_if_addrs().items() if name in is_up for one in all_]
    addresses = {one.address for one in found if one.family == socket.AF_INET and not one.address.startswith("127.")}
    return sorted(addresses if host in (EVERYWHERE, "::") else addresses & {host})


async def announce(place: Place, properties: Callable[[], Mapping[str, str]]) -> None:
    """Until it is cancelled, and anew whenever the machine's addresses or the properties change."""
    await _repeat(lambda: _announce(place, properties))


async def _repeat(work: Callable[[], Awaitable[None]]) -> None:
    """Networks come and go under the library's feet, and nobody would see a task that has died of it."""
    while True:
        try:
            await work()
        except Exception as error:
            logger.warning("mDNS has failed, and begins again: %r", error, extra=logs.event("mdns", cause="error"))
            await asyncio.sleep(LOOK_S)


async def _announce(place: Place, properties: Callable[[], Mapping[str, str]]) -> None:
    addresses = own_addresses(place.host)
    said = dict(properties())
    async with _joined_group(addresses) as group:
        if group is not None:
            name = f"dspark-{secrets.token_hex(6)}"  # no cache has an old address for it, and no neighbour has it
            info = AsyncServiceInfo(
                SERVICE,
                f"{name}.{SERVICE}",
                place.port,
                properties=said,
                server=f"{name}.local.",
                parsed_addresses=addresses,
            )
            await (await group.async_register_service(info, cooperating_responders=True))
        while (addresses, said) == (own_addresses(place.host), properties()):
            await asyncio.sleep(LOOK_S)


async def search(key: str, value: str, hints: list[Place]) -> None:
    """Until it is cancelled, keep in `hints` the latest places whose announcement has this property."""
    await _repeat(lambda: _search(key, value, hints))


async def _search(key: str, value: str, hints: list[Place]) -> None:
    addresses = own_addresses()
    async with _joined_group(addresses) as group, asyncio.TaskGroup() as resolving:

        def heard(name: str, state_change: zeroconf.ServiceStateChange, **_: object) -> None:
            if group is not None and state_change is not zeroconf.ServiceStateChange.Removed:
                with suppress(RuntimeError):  # the search is ending
                    resolving.create_task(_resolve(group, name, key, value, hints))

        browser = AsyncServiceBrowser(group.zeroconf, SERVICE, handlers=[heard]) if group else None
        try:
            # A browser asks ever more rarely, and a machine that slept has missed what was announced meanwhile.
            for _ in range(20):
                await asyncio.sleep(LOOK_S)
                if addresses != own_addresses():
                    break
        finally:
            if browser is not None:
                await browser.async_cancel()


async def _resolve(group: AsyncZeroconf, name: str, key: str, value: str, hints: list[Place]) -> None:
    with suppress(zeroconf.Error):  # a stranger's malformed name
        info = AsyncServiceInfo(SERVICE, name)
        if not await info.async_request(group.zeroconf, _RESOLVE_MS) or info.decoded_properties.get(key) != value:
            return
        for address in filter(_may_be_a_neighbour, info.parsed_addresses(zeroconf.IPVersion.V4Only)):
            if info.port and info.port < 65535 and (place := Place(address, info.port)) not in hints:
                hints[:] = [*hints, place][-HINTS_MAX:]


def _may_be_a_neighbour(address: str) -> bool:
    """A hint must not steer a connection to this machine's own services, or to a cloud's."""
    one = ipaddress.ip_address(address)
    return not (one.is_loopback or one.is_unspecified or one.is_multicast or address == "169.254.169.254")


@asynccontextmanager
async def _joined_group(addresses: list[str]) -> AsyncIterator[AsyncZeroconf | None]:
    """None without a network, or where the system refuses multicast."""
    group = None
    try:
        group = AsyncZeroconf(interfaces=addresses, ip_version=zeroconf.IPVersion.V4Only) if addresses else None
    except (OSError, RuntimeError) as error:
        logger.warning("mDNS does not work here (%s): give `dspark join` the first machine's address", error)
    try:
        yield group
    finally:
        if group is not None:
            await group.async_close()
