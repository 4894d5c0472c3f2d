"""Verdicts on a busy machine, and bounds on waits. The machine's clock is played by a virtual one that can jump."""

import threading
import time
from copy import replace

import pytest

from dspark_proto import encode_frame
from dspark_proto.conformance import (
    Behaviour,
    InProcess,
    RemoteDrafter,
    RemoteVerifier,
    Role,
    Unreachable,
    as_junit,
    as_object,
    gallery,
    merged,
    reference_facts,
    run,
    run_case,
    select,
    summary,
    testees,
)
from dspark_proto.conformance.clock import NS_PER_MS, RealClock, VirtualClock
from dspark_proto.conformance.filters import FilteredPeer
from dspark_proto.conformance.peers import DrafterHost, VerifierHost
from dspark_proto.conformance.selftest import reference_factory
from dspark_proto.messages import Ping
from dspark_proto.transports import open_client, open_server

FACTS = reference_facts()
HONEST = reference_factory(Role.DRAFTER, FACTS)
MUTANTS = {mutant.name: mutant.machine for mutant in gallery()}


def judged(case, make=HONEST, transport="inproc", **facts):
    testee = InProcess(Role.DRAFTER, replace(FACTS, **facts), make, transport)
    try:
        return run_case(testee, *select(patterns=[f"DSP2-{case}"]))
    finally:
        testee.close()


@pytest.fixture
def machine(monkeypatch):
    """Every wait takes `oversleep_ms` too long."""

    class Busy(VirtualClock):
        real = True
        oversleep_ms = 0

        def pass_ms(self, ms):
            super().pass_ms(ms + self.oversleep_ms)
            self.stall_ns = self.oversleep_ms * NS_PER_MS

    monkeypatch.setattr(testees, "VirtualClock", Busy)
    return Busy


@pytest.mark.parametrize("transport", ["zmq", "tcp"])
def test_real_time_does_not_count_for_a_peer_of_this_process(transport):
    """The case agrees on a connection that 300 ms of silence end."""

    def slow_round(shell, frame):
        time.sleep(0.4 if frame[6] == 18 else 0)
        return [frame]

    result = judged("TMO-003", lambda: FilteredPeer(HONEST(), slow_round), transport)
    assert (result.behaviour, result.attempts) == (Behaviour.PASS, 1)
    report = merged("slow", [[result]], {})
    assert as_object(report)["results"][0]["duration_ms"] == result.duration_ms > 0
    assert f'time="{result.duration_ms / 1000:.3f}"' in as_junit(report)


@pytest.mark.parametrize("oversleep_ms", [0, 400, 1000])
def test_an_honest_drafter_passes_under_any_load(machine, oversleep_ms):
    machine.oversleep_ms = oversleep_ms
    results = run(InProcess(Role.DRAFTER, FACTS, HONEST), select(patterns=["TMO"]))
    assert {result.behaviour for result in results} == {Behaviour.PASS}
    assert ("at the first attempt" in summary(merged("busy", [results], {}))) == bool(oversleep_ms)


@pytest.mark.parametrize("oversleep_ms", [0, 1000])
@pytest.mark.parametrize(("case", "bug"), [("TMO-004", "expires-after-48"), ("TMO-005", "expires-after-75")])
def test_a_wrong_timer_fails_under_any_load(machine, oversleep_ms, case, bug):
    machine.oversleep_ms = oversleep_ms
    assert judged(case, MUTANTS[f"drafter-{bug}"]).failed


def test_a_wrong_answer_gets_no_second_attempt(machine):
    result = judged("LIV-001", MUTANTS["drafter-small-nonce"])
    assert (result.behaviour, result.attempts) == (Behaviour.FAIL, 1)


def test_the_real_clock_notes_its_longest_gap(monkeypatch):
    readings = iter([0, 5, 105, 110])
    monkeypatch.setattr("dspark_proto.conformance.clock.time", type("Time", (), {"monotonic_ns": readings.__next__}))
    clock = RealClock()
    assert ([clock.now_ns() for _ in range(3)], clock.stall_ns) == ([5, 105, 110], 100)


def test_a_long_wait_is_skipped_with_the_option_that_runs_it(machine):
    result = judged("TMO-013", max_wait_ms=65_000)
    assert result.good
    assert "SKIPPED: it waits for 66 s: --max-wait 66 runs it" in summary(merged("slow", [[result]], {}))
    assert judged("TMO-013", max_wait_ms=66_000).behaviour is Behaviour.PASS


def test_the_bound_on_waits_does_not_excuse_a_failure(machine):
    assert judged("TMO-005", MUTANTS["drafter-never-expires"], max_wait_ms=4000).failed


def test_a_drafter_that_only_pings_cannot_hold_a_case_for_ever(machine):
    class Pinging(FilteredPeer):
        def expire(self, now_ns):
            second = now_ns // 10**9
            due, self.memory[second] = second not in self.memory, True
            return [bytes(encode_frame(Ping(1, 1)))] * due

    result = judged("LIV-018", lambda: Pinging(HONEST(), lambda shell, frame: [frame] * (frame[6] == 1)))
    assert (result.behaviour, result.note) == (Behaviour.TIMEOUT, "the case did not come to an end")


def test_a_verifier_gets_time_to_start_and_one_that_never_comes_ends_the_run(machine):
    class Loading(FilteredPeer):
        def start(self, now_ns):
            return []

        def expire(self, now_ns):
            if now_ns > 60 * 10**9 and not self.memory:
                self.memory["started"] = True
                return super().start(now_ns)
            return super().expire(now_ns)

    def make():
        return Loading(reference_factory(Role.VERIFIER, FACTS)())

    cases = select(patterns=["DSP2-AUT-100", "DSP2-LIV-100"])
    assert run(InProcess(Role.VERIFIER, FACTS, make), cases)[1].behaviour is Behaviour.PASS
    with pytest.raises(Unreachable):
        run(InProcess(Role.VERIFIER, replace(FACTS, max_wait_ms=0), make), cases)


def test_cases_are_not_waited_for_once_the_drafter_is_gone(machine):
    lives = [HONEST()]
    testee = InProcess(
        Role.DRAFTER, FACTS, lambda: lives.pop() if lives else FilteredPeer(HONEST(), lambda shell, frame: [])
    )
    results = run(testee, select(patterns=["DSP2-LIV-00[1-5]"]))
    assert [(r.good, r.attempts) for r in results] == [(True, 1), (False, 2), (False, 2), (False, 0), (False, 0)]
    assert "TIMEOUT for 2 cases: not run" in summary(merged("gone", [results], {}))


@pytest.mark.parametrize("role", [Role.DRAFTER, Role.VERIFIER])
def test_a_peer_with_a_clock_of_its_own_is_judged(role):
    make, facts = reference_factory(role, FACTS), replace(FACTS, quiet_ms=5, deadline_ms=60_000)
    if role is Role.DRAFTER:
        server = open_server("plain+tcp://127.0.0.1:0")
        testee, host = RemoteDrafter(server.endpoint, facts), DrafterHost(server, make)
    else:
        testee = RemoteVerifier("plain+tcp://127.0.0.1:0", facts)
        host = VerifierHost(open_client(testee.endpoint), make())
    ended = threading.Event()

    def serve():
        while not ended.is_set():
            host.turn(time.monotonic_ns(), 5)
        host.close()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        results = run(testee, select(patterns=["DSP2-HEL-062", "DSP2-VER-025", "DSP2-LIV-10[06]"]))
    finally:
        ended.set()
        thread.join()
        testee.close()
    assert [result.behaviour for result in results] == [Behaviour.PASS] * 2
