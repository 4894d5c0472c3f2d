"""Describes for an operator how a UCX link leaves this machine: its transport, device and GID (its RoCE address).

UCX does not report which GID it has chosen. So this module searches UCX's own address for each GID that sysfs lists.
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv6Address
from pathlib import Path
from typing import Final

DEVICES: Final = Path("/sys/class/infiniband")

_FLAGS_BY_GID_TYPE: Final = {"IB/RoCE v1": 0b000_01000, "RoCE v2": 0b010_01000}
_FLAGS_MASK: Final = 0b111_01000
"""The bits that identify RoCE and its version, in the byte before a GID in a UCX address.

They are needed because a device's GID table lists the same GID once for each version.
"""


def describe(lanes: Iterable[tuple[str, str]], address: bytes, devices: Path = DEVICES) -> str:
    """Describe an endpoint's ``lanes``, which are (transport, device) pairs. ``address`` is its UCX worker's."""
    transports_by_device: dict[str, list[str]] = {}
    for transport, device in dict.fromkeys(lanes):
        transports_by_device.setdefault(device, []).append(transport)
    descriptions = []
    for device, transports in transports_by_device.items():
        port_folder = devices / device.replace(":", "/ports/")
        descriptions.append(f"{' and '.join(transports)} on {device}{_describe_gid(port_folder, address)}")
    return "; ".join(descriptions)


def _describe_gid(port_folder: Path, address: bytes) -> str:
    """Describe the port's GID that occurs in ``address``. Return "" for TCP and InfiniBand, which use none."""
    for file in port_folder.glob("gids/*"):
        with suppress(OSError, KeyError, ValueError):  # an entry that is not in use has no type
            gid = IPv6Address(file.read_text().strip())
            gid_type = (port_folder / "gid_attrs/types" / file.name).read_text().strip()
            offsets = (offset for offset in range(1, len(address)) if address.startswith(gid.packed, offset))
            if any(address[offset - 1] & _FLAGS_MASK == _FLAGS_BY_GID_TYPE[gid_type] for offset in offsets):
                return f", GID {file.name} ({gid.ipv4_mapped or gid}, {gid_type.removeprefix('IB/')})"
    return ""
