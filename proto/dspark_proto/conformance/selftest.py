"""Tests the conformance harness by mutation: every mutant must fail a case, and every case must catch a mutant.

A *mutant* is a correct reference peer with one planted bug. A mutant that fails more than half of a sample of cases is
*dead*: it is so broken that catching it proves nothing about a case.

To save time, each case tries mutants only until it catches one, and begins with the most recently caught.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ..facts_file import Facts
from .as_codec import ReferenceCodec
from .as_joiner import Joiner
from .catalogue import all_cases
from .facts import REFERENCE_SECRET, drafter_parameters, reference_facts, verifier_parameters
from .mutants import Mutant, gallery
from .record import JOIN_ROLES, Case, Level, Role
from .reference_drafter import ReferenceDrafter
from .reference_verifier import ReferenceVerifier
from .runner import run_case, run_codec, run_joiner
from .testees import InProcess, MachineFactory
from .verdicts import Behaviour, CaseResult, Unreachable

REFERENCE_VARIANTS = tuple(
    (role, facts)
    for role in (Role.DRAFTER, Role.VERIFIER)
    for facts in (
        reference_facts(),
        reference_facts(REFERENCE_SECRET),
        reference_facts(reads_taps=False),
        reference_facts(final_norm=True),
    )
)
"""The role and facts of each reference peer: plain, with a secret, without taps, and with the final norm."""

SAMPLE_CASES = 24
"""The approximate number of cases per role that decide whether a mutant is dead."""


@dataclass(frozen=True)
class SelfTest:
    """The findings of a self-test.

    ``survivors`` are the mutants that no case caught, and ``dead`` the mutants that fail too many cases. ``idle`` are
    the cases that caught no mutant, or only dead mutants. ``wrong`` are the results in which a correct peer failed.
    """

    cases: tuple[Case, ...]
    mutants: tuple[Mutant, ...]
    survivors: tuple[Mutant, ...]
    idle: tuple[Case, ...]
    dead: tuple[Mutant, ...]
    wrong: tuple[CaseResult, ...] = ()

    @property
    def idle_must(self) -> tuple[Case, ...]:
        """The cases of level MUST that caught no mutant, or only dead mutants."""
        return tuple(case for case in self.idle if case.level is Level.MUST)

    @property
    def holds(self) -> bool:
        """Whether the harness has passed its self-test."""
        return not self.survivors and not self.idle_must and not self.wrong


def reference_factory(role: Role, facts: Facts) -> MachineFactory:
    if role is Role.DRAFTER:
        return lambda: ReferenceDrafter(drafter_parameters(facts))
    return lambda: ReferenceVerifier(verifier_parameters(facts))


def runs_against(case: Case, role: Role, facts: Facts) -> bool:
    """Return whether ``case`` runs against the reference peer with this role and these facts.

    Each case runs against exactly one peer, which is the plain one unless the case needs a special feature.
    """
    peer_features = bool(facts.secret), not facts.compatibility.reads_taps, facts.compatibility.reads_final_norm
    return case.role is role and (case.needs_secret, case.without_taps, case.final_norm) == peer_features


def reference_results(cases: Iterable[Case]) -> list[CaseResult]:
    """Run the cases against the reference peers, in process."""
    selected_cases = list(cases)
    results = run_codec(ReferenceCodec(), selected_cases) + run_joiner(Joiner(), selected_cases)
    for role, facts in REFERENCE_VARIANTS:
        testee = InProcess(role, facts, reference_factory(role, facts))
        peer_cases = [case for case in selected_cases if runs_against(case, role, facts)]
        results += [run_case(testee, case) for case in peer_cases]
    return results


def finds(case: Case, mutant: Mutant) -> bool:
    """Return whether the case catches the mutant."""
    return not _passes(mutant, case)


def _passes(mutant: Mutant, case: Case) -> bool:
    if mutant.role is Role.CODEC:
        (result,) = run_codec(mutant.codec(), [case])
    elif mutant.role in JOIN_ROLES:
        if case.family != mutant.family:
            return True
        (result,) = run_joiner(mutant.make(), [case])
    else:
        if (case.needs_secret and not mutant.secret) or (case.without_taps and mutant.reads_taps):
            return True
        if case.final_norm and not mutant.final_norm:
            return True
        facts = reference_facts(REFERENCE_SECRET if mutant.secret else b"", mutant.reads_taps, mutant.final_norm)
        try:
            result = run_case(InProcess(mutant.role, facts, mutant.machine), case)
        except Unreachable:
            return False
    assert result.behaviour is not Behaviour.ERROR, f"{mutant.name} {case.id}: {result.note}"
    # An unsupported case counts as a catch, except for a peer that needs a later version than 2.0 anyway.
    may_be_unsupported = not mutant.reads_taps or mutant.final_norm
    return result.good and (result.behaviour is not Behaviour.UNSUPPORTED or may_be_unsupported)


class _CatchTable:
    """A lazily filled table of which case catches which mutant."""

    def __init__(self, role: Role, cases: Sequence[Case], mutants: Sequence[Mutant]) -> None:
        self._selected_ids = {case.id for case in cases}
        self._catches: dict[tuple[str, str], bool] = {}
        self._mutant_queue = list(mutants)
        # The sample leaves out the cases for optional features, which few mutants can fail.
        role_cases = [case for case in all_cases() if case.role is role and not (case.without_taps or case.final_norm)]
        step = max(1, len(role_cases) // SAMPLE_CASES)
        self._sample = role_cases[step // 2 :: step]
        self.caught_names: set[str] = set()
        self.dead: dict[str, bool] = {}

    def finds(self, case: Case, mutant: Mutant) -> bool:
        """Return whether the case catches the mutant. The result is cached."""
        key = case.id, mutant.name
        if key not in self._catches:
            self._catches[key] = finds(case, mutant)
            if self._catches[key] and case.id in self._selected_ids:
                self.caught_names.add(mutant.name)
        return self._catches[key]

    def is_dead(self, mutant: Mutant) -> bool:
        """Whether the mutant fails more than half of a sample of all cases of its role."""
        if mutant.name not in self.dead:
            failed = sum(self.finds(case, mutant) for case in self._sample)
            self.dead[mutant.name] = 2 * failed > len(self._sample)
        return self.dead[mutant.name]

    def is_idle(self, case: Case) -> bool:
        """Return whether the case catches no mutant but dead ones. A caught mutant moves to the front of the queue."""
        for mutant in self._mutant_queue:
            if self.finds(case, mutant) and not self.is_dead(mutant):
                self._mutant_queue.remove(mutant)
                self._mutant_queue.insert(0, mutant)
                return False
        return True


def _run_role(
    role: Role, cases: Sequence[Case], mutants: Sequence[Mutant], tell: Callable[[str], None]
) -> tuple[list[Mutant], list[Case], list[Mutant]]:
    """Return the surviving mutants, the idle cases and the dead mutants of one role."""
    role_cases = [case for case in cases if case.role is role]
    role_mutants = [mutant for mutant in mutants if mutant.role is role]
    table = _CatchTable(role, role_cases, role_mutants)
    idle = []
    for number, case in enumerate(role_cases, 1):
        if table.is_idle(case):
            idle.append(case)
        if number % 50 == 0:
            tell(f"{role.value}: {number} of {len(role_cases)} cases judged")
    survivors = [
        mutant
        for mutant in role_mutants
        if mutant.name not in table.caught_names and not any(table.finds(c, mutant) for c in role_cases)
    ]
    return survivors, idle, [mutant for mutant in role_mutants if table.dead.get(mutant.name)]


def run_selftest(
    cases: Iterable[Case] | None = None,
    mutants: Iterable[Mutant] | None = None,
    tell: Callable[[str], None] = lambda text: None,
) -> SelfTest:
    """Run the self-test, by default with every case and every mutant. ``tell`` gets progress messages."""
    selected_cases = tuple(all_cases() if cases is None else cases)
    selected_mutants = tuple(gallery() if mutants is None else mutants)
    wrong = tuple(r for r in reference_results(selected_cases) if not r.good or r.behaviour is not Behaviour.PASS)
    survivors: list[Mutant] = []
    idle: list[Case] = []
    dead: list[Mutant] = []
    for role in Role:
        role_survivors, role_idle, role_dead = _run_role(role, selected_cases, selected_mutants, tell)
        survivors += role_survivors
        idle += role_idle
        dead += role_dead
    return SelfTest(selected_cases, selected_mutants, tuple(survivors), tuple(idle), tuple(dead), wrong)
