"""The bugs in checking a frame that are planted in more than one role, which the conformance suite must detect."""

from ...registry import Checksum
from .. import repairs
from ..filters import FilterTable, repairing
from ..forge import MINOR_BYTE

RepairTable = tuple[tuple[str, str, repairs.Repair], ...]
"""Missing checks as (name, description of the bug, repair)."""

IN_EVERY_ROLE: RepairTable = (
    ("no-prefix-crc", "does not compare the prefix crc", repairs.fix_prefix_crc),
    ("any-major", "does not compare the major version", repairs.fix_major_version),
    ("flags", "ignores flags", repairs.clear_flags),
    ("size", "ignores missing and trailing bytes", repairs.fix_frame_size),
    ("no-control-crc", "does not compare the control crc", repairs.fix_control_crc),
    ("padding", "does not look at padding", repairs.clear_padding),
    ("no-body-checksum", "does not compare body checksums", repairs.fix_body_checksums),
)

IN_CODECS_AND_DRAFTERS: RepairTable = (
    ("any-magic", "does not compare the magic", repairs.fix_magic),
    ("unknown-type", "treats unknown types as PING", repairs.fix_unknown_type),
    ("reserved", "ignores the reserved field", repairs.clear_reserved),
    ("true-lengths", "does not bound lengths", repairs.fix_lengths),
    ("body-count", "does not check the prefix's body count", repairs.fix_body_count),
    ("loose-msgpack", "accepts any msgpack", repairs.make_canonical),
)

IN_BOTH_PEERS: FilterTable = (
    *((name, bug, repairing(repair)) for name, bug, repair in IN_EVERY_ROLE),
    (
        "any-checksum-kind",
        "accepts bodies under any checksum",
        repairing(lambda frame: repairs.fix_body_checksums(frame, Checksum.XXH3_64)),
    ),
    (
        "refuses-minor",
        "drops other minor versions",
        lambda peer, frame: [] if repairs.has_valid_prefix(frame) and frame[MINOR_BYTE] else [frame],
    ),
)
