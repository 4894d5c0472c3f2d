"""Runs a drafter or a verifier inside the conformance harness's process.

A *machine* is a protocol state machine without sockets or a clock (sans-IO), which serves one connection. A *host*
connects machines to a transport, and runs them in the caller's thread. `reference_drafter` and `reference_verifier`
have correct machines.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from ..buffers import Buffer
from ..transports import ClientTransport, ServerTransport


class PeerMachine(Protocol):
    """One protocol peer without sockets or clock. Frames are whole; every method returns frames to send."""

    def start(self, now_ns: int) -> list[bytes]:
        """Return the peer's first frames. A drafter has none."""

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        """Process one received frame."""

    def expire(self, now_ns: int) -> list[bytes]:
        """Run the timers that are due."""

    def held(self) -> dict[str, int]:
        """Count the resources that the peer has leaked, by kind. It may report nothing."""


class MachineHost(Protocol):
    """Connects machines to one end of a transport."""

    def turn(self, now_ns: int, wait_ms: int) -> bool:
        """Deliver received frames, run timers, and send. Return whether anything was received or sent."""

    def close(self) -> None:
        """Close the transport end."""


class CrashableMachine:
    """Wraps a machine so that an exception silences it, like a crashed process. ``crash`` holds the reason."""

    def __init__(self, machine: PeerMachine) -> None:
        self._machine = machine
        self.crash = ""

    def _call_unless_crashed(self, action: Callable[[], list[bytes]]) -> list[bytes]:
        if self.crash:
            return []
        try:
            return action()
        except Exception as error:  # any exception ends only this peer, not the run
            self.crash = f"{type(error).__name__}: {error}"
            return []

    def start(self, now_ns: int) -> list[bytes]:
        return self._call_unless_crashed(lambda: self._machine.start(now_ns))

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        return self._call_unless_crashed(lambda: self._machine.receive(frame, now_ns))

    def expire(self, now_ns: int) -> list[bytes]:
        return self._call_unless_crashed(lambda: self._machine.expire(now_ns))

    def held(self) -> dict[str, int]:
        """Return the resources that the machine holds. A crash is reported as a leak."""
        return {"crash": 1} if self.crash else self._machine.held()


class DrafterHost:
    """Serves drafter machines, one per connecting peer."""

    def __init__(self, server: ServerTransport, make_machine: Callable[[], PeerMachine]) -> None:
        self._server = server
        self._make_machine = make_machine
        self._machines: dict[bytes, PeerMachine] = {}

    def turn(self, now_ns: int, wait_ms: int) -> bool:
        busy = False
        for peer_frame in self._server.poll(wait_ms):
            busy = True
            machine = self._machines.get(peer_frame.peer)
            if machine is None:
                machine = self._machines[peer_frame.peer] = CrashableMachine(self._make_machine())
            self._send(peer_frame.peer, machine.receive(bytes(peer_frame.frame), now_ns))
        for peer, machine in self._machines.items():
            busy |= self._send(peer, machine.expire(now_ns))
        return busy

    def _send(self, peer: bytes, frames: Sequence[Buffer]) -> bool:
        return bool(frames) and self._server.send(peer, frames)

    def close(self) -> None:
        self._server.close()


class VerifierHost:
    """Connects one verifier machine to a drafter."""

    def __init__(self, client: ClientTransport, machine: PeerMachine) -> None:
        self._client = client
        self._machine = CrashableMachine(machine)
        self._unsent_frames: list[bytes] | None = None

    def turn(self, now_ns: int, wait_ms: int) -> bool:
        """Poll the client once, and run the machine. Unsent frames are retried, since it may still be connecting."""
        if self._unsent_frames is None:
            self._unsent_frames = self._machine.start(now_ns)
        outgoing = self._unsent_frames
        self._unsent_frames = []
        for frame in self._client.poll(0 if outgoing else wait_ms):
            outgoing += self._machine.receive(bytes(frame), now_ns)
        outgoing += self._machine.expire(now_ns)
        if outgoing and not self._client.send(outgoing, wait_ms):
            self._unsent_frames = outgoing
            return False
        return bool(outgoing)

    def held(self) -> dict[str, int]:
        return self._machine.held()

    def close(self) -> None:
        self._client.close()
