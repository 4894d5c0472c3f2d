"""The plugin between made-up vLLM batches and a real worker."""

import random
import threading
from copy import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from dspark import native
from dspark.sampling.row import MASS, ProposalRow, RowError
from dspark_proto import MessageType
from dspark_spark.drafting.client import DraftClient
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.proposals import read_tokens
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_vllm import metrics_relay
from dspark_vllm.options import PluginOptions
from dspark_vllm.requests import new_request
from tests.lab.fake_vllm import request_data
from tests.plugin.runner import DEPTH, FILLERS, PROMPT, SLOTS, VOCAB, Runner
from tests.support.drafts import tamper
from tests.support.rig import type_of

pytestmark = pytest.mark.system


def another_token(proposal):
    other = next(int(token) for token in proposal.rows[-1].ids if token != proposal.tokens[-1])
    return replace(proposal, tokens=[*proposal.tokens[:-1], other])


def another_sum(proposal):
    return replace(
        proposal, rows=[*proposal.rows[:-1], ProposalRow(proposal.rows[-1].ids, proposal.rows[-1].counts + 1)]
    )


@pytest.fixture
def runner(parts):
    return Runner(parts)


def test_rejections_and_chunks_share_a_batch(parts, device):
    runner = Runner(parts, device=device)
    runner.add("a", 2)
    runner.add("b", 0)
    (whole,) = runner.step(a=40)
    assert runner.step(b=25, a=0)[0] == FILLERS
    assert runner.step(a=4, b=15)[1] == whole != FILLERS
    runner.step(b=1, a=2)
    assert runner.count("spec_decode_num_accepted_tokens_total") == 7
    assert runner.count("spec_decode_num_verified_tokens_total") == 16
    assert runner.count("target_only_steps_total") == 0
    runner.check()
    assert runner.count("proposal_discards_total", "cancelled") == 2
    assert runner.count("spec_decode_num_drafts_total") == 6


def test_a_hit_gets_the_taps_of_a_prefix_from_later_in_the_same_batch(runner):
    runner.add("a", 0)
    runner.add("b", 1, computed=32)
    runner.add("c", 2, computed=16, adapter="other")
    assert FILLERS not in runner.step(b=8, c=24, a=40)
    assert [runner.count("tap_positions_total", result) for result in ("restored", "missed")] == [32, 16]
    runner.check()


def test_a_preempted_request_frees_its_worker_and_resumes_in_another_slot(runner):
    runner.add("a", 0)
    runner.add("b", 1, PROMPT[5:])
    runner.step(a=40, b=35)
    runner.step(a=3, b=0)
    del runner.running["a"]
    runner.step(b=1)
    assert runner.wire.worker.free_slots == SLOTS - 1
    del runner.running["b"]
    runner.add("a", 1, runner.texts["a"], computed=32)
    assert runner.step(a=13) != [FILLERS]
    assert runner.count("tap_positions_total", "restored") == 32
    runner.check()


def test_a_request_that_vllm_computes_again_starts_over(runner):
    runner.add("a", 0)
    runner.step(a=35)
    runner.computed["a"] = 16
    assert runner.step(a=24) != [FILLERS]
    runner.check()


def test_a_late_reply_becomes_fillers_and_is_not_taken_for_the_next(runner, parts):
    runner.add("a", 0)
    runner.step(a=40)
    runner.wire.frozen, runner.tick = True, 5_000_000
    assert runner.step(a=1) == [FILLERS]
    runner.tick = 0
    runner.wire.thaw()
    after = runner.step(a=2)  # fillers can be accepted too
    fresh = Runner(parts)
    fresh.add("a", 0, runner.texts["a"][:-1])
    assert after == fresh.step(a=45)
    assert runner.count("proposal_discards_total") == runner.count("proposal_discards_total", "late") == 1
    assert runner.count("spec_decode_num_accepted_tokens_total") == 1
    runner.check()


def test_fillers_behind_a_shallow_workers_drafts_may_be_accepted(parts):
    runner = Runner(parts, max_depth=2)
    runner.add("a", 0)
    assert runner.step(a=40)[0][2:] == [0, 0]
    assert runner.step(a=4) != [FILLERS]
    assert runner.count("spec_decode_num_accepted_tokens_total") == 2
    runner.check()


def test_nothing_is_drafted_that_cannot_be_used(runner):
    runner.add("_warmup_0_", 0)
    runner.add("short", 1, max_tokens=2)
    runner.add("a", 2)
    runner.step(_warmup_0_=40, short=40)
    runner.step(depth=0, a=40)
    assert MessageType.STEP not in runner.wire.sent
    assert runner.step(a=0) != [FILLERS]


@pytest.mark.parametrize(("owner", "broken"), [(KeptContexts, "extend"), (DraftClient, "ask")])
def test_rank_0_broadcasts_fillers_whatever_fails(parts, device, monkeypatch, owner, broken):
    runner = Runner(parts, device=device)
    runner.add("a", 0)
    runner.step(a=40)
    with monkeypatch.context() as patch:
        patch.setattr(owner, broken, None)
        assert runner.step(a=1) == [FILLERS]
    runner.add("b", 1)
    assert runner.step(a=0, b=40)[1] != FILLERS
    assert runner.count("target_only_steps_total", "plugin_error") == 1


@pytest.mark.parametrize("token", [-1, VOCAB])
def test_a_token_outside_the_vocabulary_never_reaches_vllm(token):
    with pytest.raises(RowError):
        read_tokens(SimpleNamespace(tokens=(5, token)), VOCAB)


def test_every_rank_holds_the_workers_q_and_nothing_of_the_round_before(parts, device, monkeypatch):
    runner, sent = Runner(parts, rows=True, device=device), []
    tamper(monkeypatch, runner.wire.worker, lambda draft: sent.append(draft.proposal) or sent[-1])
    runner.add("a", 3, temperature=0.7)
    for number in (40, 0, 3):
        assert runner.step(a=number) == [sent[-1].tokens]
        wanted = [[row.count(token) / MASS for token in range(VOCAB)] for row in sent[-1].rows]
        for q in runner.q:
            np.testing.assert_allclose((q[3].cpu() / 0.7).softmax(-1), wanted, rtol=1e-5)
    assert runner.count("draft_audits_total", "passed") == 12
    runner.wire.connected = False
    assert runner.step(a=0) == [FILLERS]
    assert [q.isfinite().nonzero()[:, 2].tolist() for q in runner.q] == [FILLERS * SLOTS] * 2


@pytest.mark.parametrize("compiled", [True, False])
def test_rows_of_several_widths_and_depths_land_in_their_own_places(parts, monkeypatch, compiled):
    runner, sent = Runner(parts, rows=True), []
    tamper(monkeypatch, runner.wire.worker, lambda draft: sent.append(draft.proposal) or sent[-1])
    temperatures = {"a": 0.01, "b": 1.0, "c": 0.5, "d": 1.0}
    for slot, (name, temperature) in enumerate(temperatures.items()):
        runner.add(name, slot, PROMPT[slot:], temperature=temperature, max_tokens=4 if name == "b" else 99)
    with native.using(native.choice() if compiled else native.LibraryChoice(None, "test")):
        drafts = runner.step(d=37, b=39, a=40, c=38)
        drafts = dict(zip("dbac", drafts, strict=True))
    assert sorted(len(proposal.tokens) for proposal in sent) == [2, 4, 4, 4]
    for slot, (name, temperature) in enumerate(temperatures.items()):
        (own,) = (one for one in sent if [*one.tokens, 0, 0][:DEPTH] == drafts[name])
        wanted = [[row.count(token) / MASS for token in range(VOCAB)] for row in own.rows]
        wanted += [[1] + [0] * (VOCAB - 1)] * (DEPTH - len(wanted))
        np.testing.assert_allclose((runner.q[1][slot] / temperature).softmax(-1), wanted, rtol=1e-4)
    assert runner.count("draft_audits_total", "passed") == 14


@pytest.mark.parametrize(("lie", "cause"), [(another_token, "audit_failed"), (another_sum, "invalid_row")])
def test_a_wrong_reply_never_reaches_vllms_q(parts, monkeypatch, lie, cause):
    runner = Runner(parts, rows=True)
    tamper(monkeypatch, runner.wire.worker, lambda draft: lie(draft.proposal))
    runner.add("a", 0, temperature=2.0)
    assert runner.step(a=40) == [FILLERS]
    assert runner.q[0].isfinite().nonzero()[:, 2].tolist() == FILLERS * SLOTS
    assert runner.count("proposal_discards_total", cause) == 1


def test_drafts_follow_the_seed_and_leave_global_generators_alone(parts):
    def states():
        return random.getstate(), np.random.get_state()[2], torch.get_rng_state().tolist()

    before, runner = states(), Runner(parts, rows=True)
    for slot, (name, seed) in enumerate({"a": 1, "b": 1, "c": 2, "d": None}.items()):
        runner.add(name, slot, temperature=2.0, seed=seed)
    a, b, c, _ = runner.step(a=40, b=40, c=40, d=40)
    assert a == b != c
    assert states() == before


@pytest.mark.parametrize(
    ("rows", "own", "fixed", "used"),
    [
        (True, 0.7, None, 0.7),
        (True, 1000, None, 4),
        (True, 0.7, 0.3, 0.3),
        (True, 0, 0.3, 0),
        (False, 0.7, None, 0.01),
    ],
)
def test_the_temperature_of_drafts(rows, own, fixed, used):
    assert new_request(request_data("a", PROMPT, own), rows, fixed).temperature == used


def test_pings_go_out_while_vllm_is_idle(runner):
    pinged = threading.Event()
    runner.link.pump()
    runner.wire.up = lambda frame: (type_of(frame) is MessageType.PING and pinged.set()) or [frame]
    runner.now += 1_500_000_000
    with runner.drafter.heartbeats(lambda workers: None):
        assert pinged.wait(30)
    assert runner.count("worker_up") == 1


def test_the_front_end_shows_the_series_of_all_engines_that_live(runner, tmp_path_factory, monkeypatch):
    directory = tmp_path_factory.mktemp("m")
    monkeypatch.setenv(metrics_relay.DIRECTORY, str(directory))
    front, other = metrics_relay.RelayedSeries(directory), ServerMetrics(DEPTH)

    def accepted():
        (family,) = (one for one in front.collect() if one.name == "dspark:spec_decode_num_accepted_tokens")
        return {sample.labels["engine"]: sample.value for sample in family.samples}

    runner.add("a", 0)
    runner.step(a=40)
    with metrics_relay.serve_series(runner.series, PluginOptions()):
        with metrics_relay.serve_series(
            metrics_relay.DraftingSeries(other, runner.client.contexts, 1), PluginOptions()
        ):
            runner.step(a=3)
            runner.drafter.publish()
            assert accepted() == {"0": 3, "1": 0}
        assert accepted() == {"0": 3}
