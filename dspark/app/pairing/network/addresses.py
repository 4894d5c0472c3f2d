"""The address of a server that accepts paired machines (a *host*).

It has two consecutive TCP ports: the first for the encrypted connection (the *link*), and the second for pairing.
"""

import ipaddress
import re
from contextlib import suppress
from typing import NamedTuple

from dspark.errors import UserError
from dspark.process.access import host_names
from dspark_proto.transports.endpoint import is_local

DEFAULT_PORT = 7780
MAX_LINK_PORT = 65534
ALL_INTERFACES = "0.0.0.0"
_ADDRESS = re.compile(
    r"(?:tcp://)?"
    r"(?:\[(?P<ipv6>[0-9A-Fa-f:.]+(?:%\w+)?)\]|(?P<name>[A-Za-z0-9][\w.-]{0,252}))"
    r"(?::(?P<port>[0-9]{1,5}))?",
    re.ASCII,
)


class HostAddress(NamedTuple):
    """A host name or IP address, with the port of the link."""

    host: str
    port: int = DEFAULT_PORT

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def endpoint(self) -> str:
        return f"tcp://{self}"

    @property
    def invitation_port(self) -> int:
        """The port for pairing. The link's port cannot serve, since a client must already know the host's key there."""
        return self.port + 1

    @property
    def is_local(self) -> bool:
        """Whether this is a loopback address, for which mDNS is not used."""
        return is_local(self.endpoint)


def parse_address(text: str) -> HostAddress:
    """Parse HOST or HOST:PORT. Raises UserError if it is malformed."""
    with suppress(ValueError):
        return HostAddress(str(ipaddress.ip_address(text)))  # without a port, an IPv6 address needs no brackets
    if match := _ADDRESS.fullmatch(text):
        host = match["ipv6"] or match["name"]
        port = int(match["port"] or DEFAULT_PORT)
        if host_names.is_well_formed(host) and 1 <= port <= MAX_LINK_PORT:
            return HostAddress(host, port)
    raise UserError(f"{text!r} is not an address: give HOST or HOST:PORT, with a port from 1 to {MAX_LINK_PORT}")
