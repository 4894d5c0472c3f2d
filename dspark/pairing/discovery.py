"""Finds hosts on the local network with mDNS.

A host announces its address, with the fingerprint of its key and the number of its open invitation as TXT properties.
Anyone can announce anything, so a discovered address is only a candidate. The code or the key authenticates the host.
"""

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

from dspark.pairing.addresses import ALL_INTERFACES, MAX_LINK_PORT, HostAddress
from dspark.process import logs

logger = logging.getLogger(__name__)
logging.getLogger("zeroconf").setLevel(logging.ERROR)  # it logs a traceback whenever a local address disappears

SERVICE_TYPE = "_dspark._tcp.local."
POLL_INTERVAL_S = 1.0
MAX_CANDIDATES = 16
_POLLS_PER_BROWSER = 20
_RESOLVE_TIMEOUT_MS = 3000
_CLOUD_METADATA_IP = "169.254.169.254"


def local_addresses(host: str = ALL_INTERFACES) -> list[str]:
    """Return the IPv4 addresses at which other machines may reach a socket that is bound to `host`."""
    interfaces_up = {name for name, stats in psutil.net_if_stats().items() if stats.isup}
    ips = set()
    for interface, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if interface in interfaces_up and entry.family == socket.AF_INET and not entry.address.startswith("127."):
                ips.add(entry.address)
    return sorted(ips if host in (ALL_INTERFACES, "::") else ips & {host})


async def announce(address: HostAddress, get_properties: Callable[[], Mapping[str, str]]) -> None:
    """Announce a host until cancelled, and start over whenever its IP addresses or its properties change."""
    await _repeat_forever(lambda: _announce_until_change(address, get_properties))


async def search(key: str, value: str, candidates: list[HostAddress]) -> None:
    """Search until cancelled, and keep in `candidates` the latest hosts whose property `key` has this `value`."""
    await _repeat_forever(lambda: _browse(key, value, candidates))


async def _repeat_forever(work: Callable[[], Awaitable[None]]) -> None:
    """Repeat `work`, even after errors: zeroconf fails when a network goes away, and nothing watches this task."""
    while True:
        try:
            await work()
        except Exception as error:
            logger.warning("mDNS has failed, and is restarting: %r", error, extra=logs.event("mdns", cause="error"))
            await asyncio.sleep(POLL_INTERVAL_S)


async def _announce_until_change(address: HostAddress, get_properties: Callable[[], Mapping[str, str]]) -> None:
    ips = local_addresses(address.host)
    properties = dict(get_properties())
    async with _open_mdns(ips) as mdns:
        if mdns is not None:
            # A random name collides with no other host, and no mDNS cache holds a stale address for it.
            name = f"dspark-{secrets.token_hex(6)}"
            info = AsyncServiceInfo(
                SERVICE_TYPE,
                f"{name}.{SERVICE_TYPE}",
                address.port,
                properties=properties,
                server=f"{name}.local.",
                parsed_addresses=ips,
            )
            broadcast = await mdns.async_register_service(info, cooperating_responders=True)
            await broadcast
        while ips == local_addresses(address.host) and properties == get_properties():
            await asyncio.sleep(POLL_INTERVAL_S)


async def _browse(key: str, value: str, candidates: list[HostAddress]) -> None:
    """Run one mDNS browser for a limited time, or until this machine's IP addresses change.

    A browser queries less and less often, and misses what is announced while the machine sleeps. A new one asks again.
    """
    ips = local_addresses()
    async with _open_mdns(ips) as mdns, asyncio.TaskGroup() as resolvers:

        def on_service(name: str, state_change: zeroconf.ServiceStateChange, **_: object) -> None:
            if mdns is not None and state_change is not zeroconf.ServiceStateChange.Removed:
                with suppress(RuntimeError):  # the task group is shutting down
                    resolvers.create_task(_resolve(mdns, name, key, value, candidates))

        browser = AsyncServiceBrowser(mdns.zeroconf, SERVICE_TYPE, handlers=[on_service]) if mdns else None
        try:
            for _ in range(_POLLS_PER_BROWSER):
                await asyncio.sleep(POLL_INTERVAL_S)
                if ips != local_addresses():
                    break
        finally:
            if browser is not None:
                await browser.async_cancel()


async def _resolve(mdns: AsyncZeroconf, name: str, key: str, value: str, candidates: list[HostAddress]) -> None:
    """Add the addresses of the service `name` to `candidates`, if its property `key` has this `value`."""
    with suppress(zeroconf.Error):  # anyone can announce a malformed name
        info = AsyncServiceInfo(SERVICE_TYPE, name)
        is_resolved = await info.async_request(mdns.zeroconf, _RESOLVE_TIMEOUT_MS)
        if not is_resolved or info.decoded_properties.get(key) != value:
            return
        if not info.port or info.port > MAX_LINK_PORT:
            return
        for ip in info.parsed_addresses(zeroconf.IPVersion.V4Only):
            address = HostAddress(ip, info.port)
            if _is_safe_to_dial(ip) and address not in candidates:
                candidates.append(address)
                del candidates[:-MAX_CANDIDATES]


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
