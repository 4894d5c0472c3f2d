"""The conformance cases over verbs. dspark's worker needs torch there, so the reference drafter stands in for it."""

import gc

from dspark.conformance.commands import _own_verifiers
from dspark_proto.conformance import Role, reference_peers, run_self, select, summary
from tests.platforms.rdma import cable


def test_no_case_leaves_memory_pinned():
    """After these cases, tracebacks refer to both closed ends until the garbage collector comes."""
    gc.disable()
    try:
        report = run_self(select(None, ["DSP2-ROW-405", "DSP2-ROW-406"]), ["ucx"], peers=_own_verifiers())
        assert len(report.results) == 2
        assert cable.pinned_mib() == 0
    finally:
        gc.enable()


def test_every_case_holds(monkeypatch):
    """Each case has a new link, but between UCX workers that stay: new ones would take five times as long."""
    from dspark_proto.transports import ucx

    idle = []

    class KeptLink(ucx.UcxLink):
        def close(self):
            idle.append(self)

    monkeypatch.setattr(ucx, "UcxLink", lambda limits: idle.pop() if idle else KeptLink(limits))
    peers = [*(peer for peer in reference_peers() if peer.role is Role.DRAFTER), *_own_verifiers()]
    done = []

    def count(result):
        done.append(result)
        if len(done) % 100 == 0:
            print(f"{len(done)} cases have run")

    report = run_self(None, ["ucx"], count, peers)
    print(summary(report))
    assert len(done) > 400
    assert (report.must_failed, report.should_failed, report.residue) == ((), (), ())
