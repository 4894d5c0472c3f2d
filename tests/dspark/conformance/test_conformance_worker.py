"""The real worker, with a tiny drafter, under every case of the conformance harness for drafters."""

import pytest

from dspark.conformance.worker import worker_peers
from dspark.sampling import philox
from dspark_proto import conformance as harness

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def testee() -> harness.Testee:
    peer = worker_peers()[0]
    return peer.open("inproc", peer.facts)


def test_the_worker_passes_every_case(testee: harness.Testee) -> None:
    results = harness.run(testee, harness.select(harness.Role.DRAFTER))
    assert len(results) >= 200
    assert [(r.case.id, r.note, r.expected, r.actual) for r in results if not r.good] == []
    own = [r for r in results if not (r.case.needs_secret or r.case.without_taps or r.case.final_norm)]
    unsupported = [r for r in own if r.behaviour.value == "UNSUPPORTED"]
    assert len(unsupported) < len(results) // 20


@pytest.mark.parametrize(("peer", "family"), [(2, "TOK"), (3, "FIN")], ids=["draft model", "MTP head"])
def test_a_worker_that_reads_tokens_passes_the_cases_of_its_version(peer: int, family: str) -> None:
    results = worker_peers()[peer].run(harness.all_cases(), "inproc", lambda result: None)
    assert [(r.case.id, r.note) for r in results if not r.good or r.left_out] == []
    assert len(results) == len(harness.select(harness.Role.DRAFTER, [family]))


def test_a_worker_that_takes_cancel_for_close_is_found(testee: harness.Testee, monkeypatch: pytest.MonkeyPatch) -> None:
    # RESET finds nothing to renew.
    monkeypatch.setattr("dspark_workers.leases.WorkerLeases.open_context", lambda *_: None)
    results = harness.run(testee, harness.select(harness.Role.DRAFTER, ("DSP2-GEN-010",)))
    assert [r.case.id for r in results if not r.good] == ["DSP2-GEN-010"]


def test_a_worker_that_draws_by_another_word_is_found(testee: harness.Testee, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(philox.Keys, "draw24", lambda keys, *use: keys.words(*use)[1] >> 8)
    results = harness.run(testee, harness.select(harness.Role.DRAFTER, ("RNG",)))
    found = {r.case.id for r in results if not r.good}
    assert found == {f"DSP2-RNG-{number:03}" for number in range(6, 11)}
