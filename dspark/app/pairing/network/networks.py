"""Lists this machine's interfaces, and ranks the routes to another machine: a cable, then Wi-Fi, then others.

`dspark join` uses the ranking to choose among its server's addresses, since remote drafting needs a low latency.

Routes are judged by the names and speeds of the interfaces. If both machines use a router's Wi-Fi, plugging either
of them into that router gives a better route.
"""

import functools
import ipaddress
import platform
import re
import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

import psutil

_WIRELESS_NAME = re.compile(r"wl|ww|wi-?fi|awdl|llw", re.IGNORECASE)
_VIRTUAL_NAME = re.compile(r"u?tun|tap|wg|ppp|zt|zerotier|tailscale|.*vpn|docker|br-|virbr|vmnet|vbox", re.IGNORECASE)
_THUNDERBOLT_NAME = re.compile(r"bridge0|thunderbolt\d+")
"""The names of macOS's Thunderbolt Bridge, and of such a link on Linux."""
_THUNDERBOLT_MBIT = 10_000
"""The speed of the slowest Thunderbolt, for a link that reports none."""
_NETWORKSETUP_TIMEOUT_S = 2.0
_ANY_PORT = 9
"""The discard port. Looking up a route needs some port, and sends nothing to it."""


class RouteMedium(IntEnum):
    """The kind of a route, from best to worst."""

    GIVEN = 0
    """The address that the user gave, which is preferred whatever its medium is."""
    CABLE = 1
    WIRELESS = 2
    OTHER = 3
    """A VPN, a bridge for containers, or any route through a gateway."""


class RouteRank(NamedTuple):
    """The quality of a route. A smaller rank is better."""

    medium: RouteMedium
    negative_mbit: int = 0
    """A cable's speed in Mbit/s, negated so that a faster cable ranks better. It is 0 if unknown."""
    ends_on_wifi: bool = False
    """Whether the address is the other machine's Wi-Fi. That machine may also have a cable in the same subnet."""


class NetworkInterface(NamedTuple):
    """One of this machine's interfaces: the quality of routes through it, and its IPv4 addresses."""

    rank: RouteRank
    addresses: list[ipaddress.IPv4Interface]


def rank_interface(name: str, speed_mbit: int) -> RouteRank:
    """Guess an interface's medium. A speed of 0 is unknown, as on a Mac for Wi-Fi, Thunderbolt and 2.5 GBase-T."""
    if _VIRTUAL_NAME.match(name):
        return RouteRank(RouteMedium.OTHER)
    if _WIRELESS_NAME.match(name) or name in _list_mac_wifi_names():
        return RouteRank(RouteMedium.WIRELESS)
    if speed_mbit <= 0 and _THUNDERBOLT_NAME.fullmatch(name):
        speed_mbit = _THUNDERBOLT_MBIT
    return RouteRank(RouteMedium.CABLE, -max(speed_mbit, 0))


@functools.cache
def _list_mac_wifi_names() -> list[str]:
    """Return the names of a Mac's Wi-Fi interfaces, which look like Ethernet's (`en0`), or an empty list."""
    if platform.system() != "Darwin":
        return []
    command = ["/usr/sbin/networksetup", "-listallhardwareports"]
    try:
        ports = subprocess.check_output(command, text=True, errors="replace", timeout=_NETWORKSETUP_TIMEOUT_S)
    except OSError, subprocess.SubprocessError:
        return []
    return re.findall(r"^Hardware Port: (?:Wi-Fi|WLAN|AirPort)\nDevice: (\S+)", ports, re.MULTILINE)


def local_network_hint() -> str:
    """Return advice to append to an error about an unreachable machine. It is empty except on a Mac.

    Since macOS 15, a program without the Local Network permission gets "No route to host", and its mDNS finds nothing.
    """
    if platform.system() != "Darwin":
        return ""
    return ". On this Mac, also allow your terminal or editor in System Settings > Privacy & Security > Local Network"


def list_interfaces() -> list[NetworkInterface]:
    """Return the interfaces that are up, and have an IPv4 address other than loopback."""
    stats = psutil.net_if_stats()
    interfaces = []
    for name, entries in sorted(psutil.net_if_addrs().items()):
        addresses = [
            ipaddress.IPv4Interface(f"{entry.address}/{entry.netmask or 32}")
            for entry in entries
            if entry.family == socket.AF_INET and not entry.address.startswith("127.")
        ]
        if addresses and name in stats and stats[name].isup:
            interfaces.append(NetworkInterface(rank_interface(name, stats[name].speed), addresses))
    return interfaces


def find_source_ip(host: str) -> str | None:
    """Return the IPv4 address of this machine from which a new connection to `host` would come, or None."""
    with suppress(OSError, ValueError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((str(ipaddress.IPv4Address(host)), _ANY_PORT))  # this chooses a route, and sends nothing
        return str(probe.getsockname()[0])
    return None


def rank_route(host: str, interfaces: Sequence[NetworkInterface], source_ip: str | None = None) -> RouteRank:
    """Return the rank of an interface whose subnet has the address `host`.

    Several interfaces may match, such as Wi-Fi and a cable to the same router. The interface that has `source_ip`
    then counts, or else the best interface.
    """
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return RouteRank(RouteMedium.OTHER)
    rank_by_local_ip = {
        str(address.ip): interface.rank
        for interface in interfaces
        for address in interface.addresses
        if ip in address.network
    }
    if source_ip in rank_by_local_ip:
        return rank_by_local_ip[source_ip]
    return min(rank_by_local_ip.values(), default=RouteRank(RouteMedium.OTHER))
