"""Where a host listens: the port of its link, and the next one for an invitation."""

from __future__ import annotations

import ipaddress
import re
from typing import NamedTuple

from dspark.errors import UserError
from dspark_proto.transports.endpoint import is_local

PORT = 7780
EVERYWHERE = "0.0.0.0"
_PLACE = re.compile(
    r"(?:tcp://)?(?:\[([0-9A-Fa-f:.]+(?:%\w+)?)\]|([A-Za-z0-9][\w.-]{0,252}))(?::([0-9]{1,5}))?", re.ASCII
)


class Place(NamedTuple):
    host: str
    port: int = PORT

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def endpoint(self) -> str:
        return f"tcp://{self}"

    @property
    def invitation_port(self) -> int:
        """CURVE needs the host's key before its first byte, so pairing cannot share the link's port."""
        return self.port + 1

    @property
    def is_local(self) -> bool:
        """Then nothing is announced or looked for."""
        return is_local(self.endpoint)


def read_place(typed: str) -> Place:
    """HOST or HOST:PORT. Raises UserError."""
    try:
        return Place(str(ipaddress.ip_address(typed)))
    except ValueError:
        found = _PLACE.fullmatch(typed)
    if found is None or not 0 < int(found[3] or PORT) < 65535:
        raise UserError(f"{typed!r} is no address: give HOST or HOST:PORT, with a port from 1 to 65534")
    return Place(found[1] or found[2], int(found[3] or PORT))
