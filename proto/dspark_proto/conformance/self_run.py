"""Runs the conformance cases against peers in this process, on every transport, for `dspark conformance run --self`.

The clock is virtual even over real sockets (see `lockstep`). An unavailable transport is reported with the reason.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass

from ..facts_file import Facts
from .as_codec import ReferenceCodec
from .as_joiner import Joiner
from .catalogue import all_cases
from .open_transport import SCHEMES, why_unavailable
from .record import Case, Role
from .runner import Report, merged, run, run_codec, run_joiner
from .selftest import REFERENCE_VARIANTS, reference_factory, runs_against
from .testees import InProcess, MachineFactory, Testee
from .verdicts import CaseResult

TesteeFactory = Callable[[str, Facts], Testee]
"""Starts a testee, given the name of a transport and the testee's model identities."""


@dataclass(frozen=True)
class Peer:
    """A drafter or verifier to test.

    ``facts`` are its model identities. ``open`` starts it on a transport, which must be among ``transports``.
    """

    name: str
    role: Role
    facts: Facts
    open: TesteeFactory
    transports: tuple[str, ...] = SCHEMES

    def cases(self, cases: Iterable[Case], transport: str) -> list[Case]:
        """Return the cases that apply to this peer over ``transport``."""
        return [case for case in cases if runs_against(case, self.role, self.facts) and transport in self.transports]

    def run(self, cases: Iterable[Case], transport: str, on_result: Callable[[CaseResult], None]) -> list[CaseResult]:
        """Run the cases that apply to this peer on one transport. Raises `Unreachable`."""
        applicable_cases = self.cases(cases, transport)
        if not applicable_cases:
            return []
        with closing(self.open(transport, self.facts)) as testee:
            return run(testee, applicable_cases, on_result, self.name)


def reference_peers() -> tuple[Peer, ...]:
    """Return this package's model-free drafters and verifiers, in one variant for each optional feature."""
    peers = []
    for role, facts in REFERENCE_VARIANTS:
        make = reference_factory(role, facts)
        peers.append(Peer(f"reference {role}", role, facts, _in_process_factory(role, make)))
    return tuple(peers)


def _in_process_factory(role: Role, make: MachineFactory) -> TesteeFactory:
    return lambda transport, facts: InProcess(role, facts, make, transport)


def run_self(
    cases: Iterable[Case] | None = None,
    transports: Iterable[str] = SCHEMES,
    on_result: Callable[[CaseResult], None] = lambda result: None,
    peers: Sequence[Peer] | None = None,
    name: str = "reference peers",
) -> Report:
    """Test all ``peers`` on all ``transports``, the codec, and both ends of the join protocol."""
    selected_cases = list(all_cases() if cases is None else cases)
    selected_peers = reference_peers() if peers is None else peers
    unavailable_reasons = {transport: reason for transport in transports if (reason := why_unavailable(transport))}
    usable_transports = [transport for transport in transports if transport not in unavailable_reasons]
    results_by_run = [run_codec(ReferenceCodec(), selected_cases), run_joiner(Joiner(), selected_cases)]
    results_by_run += [
        peer.run(selected_cases, transport, on_result) for transport in usable_transports for peer in selected_peers
    ]
    return merged(name, results_by_run, unavailable_reasons)
