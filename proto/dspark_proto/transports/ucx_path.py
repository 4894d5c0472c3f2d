"""The way that a UCX link takes out of this machine, in an operator's words: transport, device and GID.

UCX does not say which GID it has chosen, but the address that it gives its peers holds it. It does not know UCX.
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final

DEVICES: Final = Path("/sys/class/infiniband")

_KINDS: Final = {"IB/RoCE v1": 0b000_01000, "RoCE v2": 0b010_01000}
_KIND_MASK: Final = 0b111_01000
"""The bits that identify RoCE and its version, in the byte before a GID in a UCX address.

The device's GID table lists the same GID once for each version.
"""


def describe(lanes: Iterable[tuple[str, str]], address: bytes, devices: Path = DEVICES) -> str:
    """``lanes`` are an endpoint's transports and devices, and ``address`` is that of its own UCX worker."""
    transports: dict[str, dict[str, None]] = {}
    for transport, device in lanes:
        transports.setdefault(device, {})[transport] = None
    return "; ".join(
        f"{' and '.join(names)} on {device}{_gid(devices / device.replace(':', '/ports/'), address)}"
        for device, names in transports.items()
    )


def _gid(port: Path, address: bytes) -> str:
    """Empty for TCP, and for InfiniBand, whose addresses are LIDs."""
    for file in port.glob("gids/*"):
        with suppress(OSError, KeyError, ValueError):  # an entry that is not in use has no type
            gid, kind = (
                IPv6Address(file.read_text().strip()),
                (port / "gid_attrs/types" / file.name).read_text().strip(),
            )
            before = (address[at - 1] for at in range(1, len(address)) if address.startswith(gid.packed, at))
            if any(flags & _KIND_MASK == _KINDS[kind] for flags in before):
                return f", GID {file.name} ({gid.ipv4_mapped or gid}, {kind.removeprefix('IB/')})"
    return ""
