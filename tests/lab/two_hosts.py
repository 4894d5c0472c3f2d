"""Emulates two machines and the cable between them, with Linux's network namespaces. It needs root and iproute2.

The namespaces have no names and no route to anything else, so they vanish with their last process. The cable is a veth
pair, whose rate a token bucket limits. Many kernels lack netem, so latency comes from a detour through two TUN devices,
between which a thread delays each packet. Rate and latency can both change under open connections.
"""

import json
import os
import select
import struct
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

from dspark.errors import UserError

BURST_BYTES = 3100
"""The size of the token bucket, which is two frames. A larger one would let a rank's whole message pass at no cost."""
_CABLE = "cable"
_DETOUR = "detour"
_CURRENT_NAMESPACE = "/proc/thread-self/ns/net"
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_TUN_FLAGS = 0x5001
"""IFF_TUN, IFF_NO_PI and IFF_VNET_HDR."""
_TUN_OFFLOADS = 0x3
"""TUN_F_CSUM and TUN_F_TSO4, with which the delaying thread handles whole messages instead of single frames."""


class NoNamespacesError(UserError):
    """This system or this user cannot set up the network."""


@dataclass(frozen=True, slots=True)
class Cable:
    """A link's rate in each direction, where 0 means no limit, and the time that is added to its round trip."""

    mbit_per_s: int = 0
    round_trip_ms: float = 0.0

    def __str__(self) -> str:
        rate = f"{self.mbit_per_s} Mbit/s" if self.mbit_per_s else "fast link"
        return f"{rate} + {self.round_trip_ms:g} ms" if self.round_trip_ms else rate


class Machine:
    """A new network namespace, which `stack` releases."""

    def __init__(self, address: str, stack: ExitStack) -> None:
        self.address = address
        with _restore_namespace():
            os.unshare(os.CLONE_NEWNET)
            self.descriptor = os.open(_CURRENT_NAMESPACE, os.O_RDONLY)
        stack.callback(os.close, self.descriptor)

    @contextmanager
    def enter(self) -> Iterator[None]:
        """Move this thread here for the block. The sockets, threads and processes that it creates stay here."""
        with _restore_namespace():
            os.setns(self.descriptor, os.CLONE_NEWNET)
            yield

    def run(self, command: str) -> str:
        """Run a command here, and return its output. Raises NoNamespacesError."""
        with self.enter():
            result = subprocess.run(command.split(), capture_output=True, text=True, check=False)
        if result.returncode:
            raise NoNamespacesError(f"`{command}` failed: {result.stderr.strip()}")
        return result.stdout


class TwoHosts:
    """Two machines and their cable, which last until `stack` closes. Raises NoNamespacesError."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._delay_line: _DelayLine | None = None
        try:
            self.first = Machine("10.77.0.1", stack)
            self.second = Machine("10.77.0.2", stack)
            second_namespace = f"/proc/{os.getpid()}/fd/{self.second.descriptor}"
            self.first.run(f"ip link add name {_CABLE} type veth peer name {_CABLE} netns {second_namespace}")
        except OSError as error:
            raise NoNamespacesError(f"network namespaces need Linux, root and iproute2: {error}") from None
        for machine in (self.first, self.second):
            machine.run("ip link set dev lo up")
            machine.run(f"ip address add {machine.address}/24 dev {_CABLE}")
            machine.run(f"ip link set dev {_CABLE} up")

    def set_cable(self, cable: Cable) -> None:
        device = _CABLE
        if cable.round_trip_ms:
            device = _DETOUR
            self._delay_line = self._delay_line or _DelayLine(self.first, self.second, self._stack)
            self._delay_line.one_way_s = cable.round_trip_ms / 2000
        limit = f"tbf rate {cable.mbit_per_s}mbit burst {BURST_BYTES} limit 16mb"
        for machine, peer in ((self.first, self.second), (self.second, self.first)):
            machine.run(f"tc qdisc replace dev {device} root {limit if cable.mbit_per_s else 'pfifo limit 10000'}")
            # CUBIC is Linux's default. BBR would go on pacing at the previous cable's rate.
            machine.run(f"ip route replace {peer.address} dev {device} src {machine.address} congctl cubic")

    def set_plugged(self, is_plugged: bool) -> None:
        """Pull the cable out of the second machine, or plug it in. Packets are lost, and no connection is reset."""
        self.second.run(f"ip link set dev {_CABLE} {'up' if is_plugged else 'down'}")

    def count_bytes(self) -> int:
        """Return the bytes that have crossed the cable in both directions, with all headers, but not the detour."""
        (interface,) = json.loads(self.first.run(f"ip -json -statistics link show dev {_CABLE}"))
        return int(interface["stats64"]["rx"]["bytes"] + interface["stats64"]["tx"]["bytes"])


class _DelayLine:
    """A TUN device on each machine, and a thread that passes packets between them after `one_way_s`."""

    def __init__(self, first: Machine, second: Machine, stack: ExitStack) -> None:
        self.one_way_s = 0.0
        first_device = _open_tun(first, stack)
        second_device = _open_tun(second, stack)
        self._destinations = {first_device: second_device, second_device: first_device}
        self._stop = threading.Event()
        thread = threading.Thread(target=self._forward, name="delay-line", daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self._stop.set)

    def _forward(self) -> None:
        with suppress(PermissionError):  # without priority, a packet also waits for a core
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(2))
        packets: deque[tuple[float, int, bytes]] = deque()
        while not self._stop.is_set():
            timeout_s = max(0.0, packets[0][0] - time.monotonic()) if packets else 0.2
            readable, _, _ = select.select(self._destinations, [], [], timeout_s)
            for device in readable:
                due_s = time.monotonic() + self.one_way_s
                packets.append((due_s, self._destinations[device], os.read(device, 1 << 17)))
            while packets and packets[0][0] <= time.monotonic():
                _, device, packet = packets.popleft()
                os.write(device, packet)


def _open_tun(machine: Machine, stack: ExitStack) -> int:
    import fcntl  # Windows has none, and still imports this module

    try:
        with machine.enter():
            device = os.open("/dev/net/tun", os.O_RDWR)
    except OSError as error:
        raise NoNamespacesError(f"added latency needs TUN devices: {error}") from None
    stack.callback(os.close, device)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", _DETOUR.encode(), _TUN_FLAGS))
    fcntl.ioctl(device, _TUNSETOFFLOAD, _TUN_OFFLOADS)
    machine.run(f"ip link set dev {_DETOUR} up")
    return device


@contextmanager
def _restore_namespace() -> Iterator[None]:
    with open(_CURRENT_NAMESPACE, "rb") as original:
        try:
            yield
        finally:
            os.setns(original.fileno(), os.CLONE_NEWNET)
