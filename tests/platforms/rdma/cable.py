"""For the parts, which run in the guest: the cable between its devices, and what its kernel has counted."""

import json
import os
import re
import subprocess
from collections import Counter
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import patch

from dspark_proto.transports import open_server

WORKERS_END = {"UCX_NET_DEVICES": "rxe0:1"}
"""Everything else is at the cable's other end, on rxe1."""
KINDS = {"READ": 1, "RC": 2, "UD": 3, "other": 4}
"""Each has a queue of its own. READ is the data that an RC queue pair sends for an RDMA READ, and RC is its rest."""
_OPCODES = (("0x0d 0xff", "READ"), ("0x0e 0xfe", "READ"), ("0x10 0xff", "READ"), ("0 0xe0", "RC"), ("0x60 0xe0", "UD"))
_ENDS = ("veth0", "veth1")
_TRACING = Path("/sys/kernel/tracing")


def pytest_runtest_logreport(report):
    """At once, for the end of a part can be many minutes away."""
    if report.failed:
        print(f"\n{report.longreprtext}")
    elif report.skipped:
        file, line, reason = report.longrepr
        print(f"\nSKIPPED [1] {file}:{line}: {reason.removeprefix('Skipped: ')}")  # as `pytest -rs` would at the end


def ip(words):
    subprocess.run(["ip", *words.split()], check=True)


def _tc(*commands):
    lines = "".join(command.format(end=f"dev {end}") + "\n" for command in commands for end in _ENDS)
    subprocess.run(["tc", "-batch", "-"], input=lines, text=True, check=True)


def prepare():
    """Sort the packets by the opcode behind their UDP header, and watch the kernel's function that pins for a card."""
    _tc(
        "qdisc add {end} root handle 9: prio bands 4 priomap" + " 3" * 16,
        *(f"qdisc add {{end}} parent 9:{band} handle {band}: netem limit 100000" for band in KINDS.values()),
        *(
            "filter add {end} parent 9: protocol ip prio 1 u32 match ip protocol 17 0xff match ip dport 4791 0xffff "
            f"match u8 {opcode} at 28 flowid 9:{KINDS[kind]}"
            for opcode, kind in _OPCODES
        ),
    )
    (_TRACING / "kprobe_events").write_text("p:registered ib_umem_get\n")
    (_TRACING / "events/kprobes/registered/enable").write_text("1")


def registrations():
    """Of all processes, since the boot. The rings of UCX's queues are none, for Soft-RoCE maps those."""
    return int((_TRACING / "kprobe_profile").read_text().split()[1])


def counters():
    """Bytes, packets and drops on the cable by their kind, and the packets that the two devices say they have sent."""
    found, kinds = Counter(), {f"{band}:": kind for kind, band in KINDS.items()}
    for queue in json.loads(subprocess.check_output(["tc", "-s", "-j", "qdisc"])):
        if kind := kinds.get(queue["handle"]):
            found.update({kind: queue["bytes"], "drops": queue["drops"]})
            found["RoCE packets"] += queue["packets"] * (kind != "other")
    for file in Path("/sys/class/infiniband").glob("*/ports/1/hw_counters/sent_pkts"):
        found["devices' packets"] += int(file.read_text())
    return found


@contextmanager
def impaired(how, kinds=tuple(KINDS)):
    """`how` is in netem's words, such as "loss 0.3%"."""

    def change(to):
        _tc(*(f"qdisc change {{end}} handle {KINDS[kind]}: netem limit 100000 {to}" for kind in kinds))

    change(how)
    try:
        yield
    finally:
        change("delay 0")


def roce_blocked():
    return impaired("loss 100%", ("READ", "RC", "UD"))


@contextmanager
def unplugged():
    ip("link set veth0 down")
    try:
        yield
    finally:
        ip("link set veth0 up")
        ip("route add 10.77.0.2 dev veth0 src 10.77.0.1 table 10")


def far_server():
    with patch.dict(os.environ, WORKERS_END):
        return closing(open_server("ucx://127.0.0.1:0"))


def pinned_mib(process="self"):
    return int(re.search(r"VmPin:\s*(\d+)", Path(f"/proc/{process}/status").read_text())[1]) >> 10


if __name__ == "__main__":
    prepare()
