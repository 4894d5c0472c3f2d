"""Runs the conformance cases against peers in this process, on every transport, for `dspark conformance run --self`.

The clock is virtual even over real sockets (see `lockstep`). An unavailable transport is reported with the reason.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ..facts_file import Facts
from .as_codec import ReferenceCodec
from .as_joiner import Joiner
from .catalogue import all_cases
from .open_transport import SCHEMES, unavailable
from .record import Case, Role
from .runner import Report, merged, run, run_codec, run_joiner
from .selftest import PEERS, is_for, reference_factory
from .testees import InProcess, MachineFactory, Testee
from .verdicts import CaseResult

Open = Callable[[str, Facts], Testee]
"""Makes a testee for a transport."""


@dataclass(frozen=True)
class Peer:
    """A drafter or verifier to test. ``facts`` are its model identities, and ``transports`` those that it supports."""

    name: str
    role: Role
    facts: Facts
    open: Open
    transports: tuple[str, ...] = SCHEMES

    def cases(self, cases: Iterable[Case], transport: str) -> list[Case]:
        """Return the cases that apply to this peer over ``transport``."""
        return [case for case in cases if is_for(case, self.role, self.facts) and transport in self.transports]

    def run(self, cases: Iterable[Case], transport: str, on_result: Callable[[CaseResult], None]) -> list[CaseResult]:
        """Run the cases that apply to this peer on one transport. Raises `Unreachable`."""
        mine = self.cases(cases, transport)
        if not mine:
            return []
        testee = self.open(transport, self.facts)
        try:
            return run(testee, mine, on_result, self.name)
        finally:
            testee.close()


def reference_peers() -> tuple[Peer, ...]:
    """Return this package's model-free peers: for each role, one per optional feature that cases need."""
    found = []
    for role, facts in PEERS:
        make = reference_factory(role, facts)
        found.append(Peer(f"reference {role}", role, facts, _opener(role, make)))
    return tuple(found)


def _opener(role: Role, make: MachineFactory) -> Open:
    return lambda transport, facts: InProcess(role, facts, make, transport)


def run_self(
    cases: Iterable[Case] | None = None,
    transports: Iterable[str] = SCHEMES,
    on_result: Callable[[CaseResult], None] = lambda result: None,
    peers: Sequence[Peer] | None = None,
    name: str = "reference peers",
) -> Report:
    """Test all ``peers`` on all ``transports``, the codec, and both ends of the join protocol."""
    chosen = list(all_cases() if cases is None else cases)
    asked = reference_peers() if peers is None else peers
    missing = {transport: reason for transport in transports if (reason := unavailable(transport))}
    usable = [transport for transport in transports if transport not in missing]
    parts = [run_codec(ReferenceCodec(), chosen), run_joiner(Joiner(), chosen)]
    parts += [peer.run(chosen, transport, on_result) for transport in usable for peer in asked]
    return merged(name, parts, missing)
