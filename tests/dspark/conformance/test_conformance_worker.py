"""The real worker, with a tiny drafter, under every case of the conformance harness for drafters."""

import pytest

from dspark.conformance.worker import _TinyDrafter, worker_peers
from dspark.drafters.kind import LoadSettings
from dspark.drafters.register import kind_of
from dspark.random_models.tiny_pair import write_drafter, write_target
from dspark.sampling import philox
from dspark.targets.identity import tokenizer_hash
from dspark.targets.source import open_target
from dspark_proto import conformance as harness
from dspark_proto.conformance import Facts, InProcess
from dspark_workers.samplers import sampler_for
from dspark_workers.server import MAX_SUPPORT
from tests.lab.fake_cuda import FakeCuda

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


@pytest.mark.expensive
@pytest.mark.parametrize("peer", [0, 1], ids=["block drafter", "draft model"])
def test_a_worker_on_the_cuda_mock_passes_its_cases(peer: int, tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = write_target(tmp_path / "target", scale=0.04)
    where = folder if peer else write_drafter(tmp_path / "drafter", folder)
    target, kind = open_target(str(folder)), kind_of(str(where))
    spec = kind.read(str(where), target.config)
    facts = Facts(spec.compatibility(target, tokenizer_hash(target.tokenizer())), version_1=not peer)
    with FakeCuda():
        drafter = kind.load(where, target, LoadSettings("cuda", "bf16", slots=4, max_context=512))
        sampler = sampler_for(drafter, spec.vocab_size, MAX_SUPPORT)
        assert sampler.eager_reason is None
        monkeypatch.setattr("dspark_workers.worker.sampler_for", lambda *_: sampler)  # captured once for all cases
        tiny = _TinyDrafter(lambda: drafter, facts, spec.max_depth)
        testee = InProcess(harness.Role.DRAFTER, facts, lambda: tiny.new_worker(facts), "inproc")
        results = harness.run(testee, harness.select(harness.Role.DRAFTER, ["TOK"] if peer else ()))
    assert len(results) >= (5 if peer else 200)
    assert [(r.case.id, r.note, r.expected, r.actual) for r in results if not r.good] == []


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
