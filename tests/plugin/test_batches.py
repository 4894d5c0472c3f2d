"""The plugin between made-up vLLM batches and a real worker."""

import math
import random
import threading
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from dspark import native
from dspark.lab.bench import plugin_step
from dspark.lab.fake_vllm import input_batch, request_data
from dspark.sampling.dyadic import MASS, Row, RowError
from dspark_proto import MessageType, prefix_digest
from dspark_spark.drafting.client import DraftClient
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.proposals import read_tokens
from dspark_spark.drafting.tap_store import TapStore
from dspark_spark.monitoring.metrics import Metrics
from dspark_vllm import metrics_relay
from dspark_vllm.batch_drafter import BatchDrafter
from dspark_vllm.options import Options
from dspark_vllm.proposer import Proposer
from dspark_vllm.requests import new_request
from tests.drafts import tamper
from tests.rig import Wire, check_link_idle, type_of

SLOTS, DEPTH, VOCAB, SUPPORT = 4, 4, 288, 256
PROMPT = list(range(50, 90))
FILLERS = [0] * DEPTH
TABLE = torch.randn(1009, 128, generator=torch.Generator().manual_seed(0))


def another_token(proposal):
    other = next(int(token) for token in proposal.rows[-1].ids if token != proposal.tokens[-1])
    return replace(proposal, tokens=[*proposal.tokens[:-1], other])


def another_sum(proposal):
    return replace(proposal, rows=[*proposal.rows[:-1], Row(proposal.rows[-1].ids, proposal.rows[-1].counts + 1)])


def taps_of(ids, positions):
    return TABLE[(31 * ids + positions) % len(TABLE)]


class Runner:
    """Two ranks of vLLM's model runner. Tests say what is scheduled and accepted; the link's clock stands still."""

    def __init__(self, parts, rows=False, device="cpu", largest=math.inf, dtype=torch.float32, **hello):
        self.dtype = dtype
        self.now, self.tick, self.device, self.cost = 0, 0, device, nullcontext
        self.wire = Wire(parts.worker(step_deadline_ms=600_000, **hello))
        self.link = DraftLink("memory", parts.parameters(step_deadline_ms=50), 50, self.wire, self.clock)
        while not self.link.up:
            self.link.pump()
        self.client = DraftClient(parts.drafter, self.link, None if parts.load else TapStore(1024, 128, 1024))
        self.running, self.texts, self.computed, self.drafts, self.messages = {}, {}, {}, {}, []
        self.temperature, self.last = torch.zeros(SLOTS), torch.zeros(SLOTS, 1, dtype=torch.int64)
        self.q = [torch.full((SLOTS, DEPTH, VOCAB), -math.inf, device=device) if rows else None for _ in range(2)]
        casts = (self.messages.append, lambda message: message.copy_(self.messages.pop()))
        self.ranks = [Proposer(SLOTS, DEPTH, torch.device(device), casts[i], self.q[i], SUPPORT) for i in range(2)]
        metrics = Metrics(DEPTH)
        self.drafter = BatchDrafter(self.client, metrics, self.running, self.history, rows=rows, largest=largest)
        self.ranks[0].drafter = self.drafter
        self.series = metrics_relay.DraftingSeries(metrics, self.client.taps, 0)

    def history(self, slot, start, end):
        (name,) = (name for name in self.running if self.running[name] == slot)
        return self.texts[name][start:end]

    def clock(self):
        self.now += self.tick
        return self.now

    def add(self, name, slot, tokens=PROMPT, computed=0, adapter=None, block=1, **params):
        self.running[name], self.texts[name], self.computed[name] = slot, list(tokens), computed
        self.drafts.pop(name, None)
        self.temperature[slot] = params.get("temperature", 0)
        data = request_data(name, tokens, **params)
        data.num_computed_tokens, data.block_ids = computed, ([block],)
        data.lora_request = adapter and SimpleNamespace(lora_name=adapter)
        self.ranks[0].add(slot, data)

    def finish(self, *names):
        self.ranks[0].finish(set(names))
        for name in names:
            del self.running[name]

    def step(self, depth=None, **plan):
        """For each request the length of its chunk, or, once it has drafts, how many of them are accepted."""
        scheduled, counts = [], []
        for name, number in plan.items():
            text, first, drafts = self.texts[name], self.computed[name], self.drafts.get(name)
            decodes = drafts is not None
            scheduled.append((self.running[name], first, [text[-1], *drafts] if decodes else text[first:][:number]))
            self.computed[name] += number + decodes
            counts.append((number + 1, len(drafts) - number) if decodes else (int(first + number == len(text)), 0))
            if counts[-1][0]:
                text += [*(drafts or [])[:number], 100 + self.computed[name]]
                self.last[self.running[name]] = text[-1]
        batch = input_batch(scheduled)
        taps = taps_of(batch.input_ids, batch.positions).to(self.dtype).chunk(2, dim=1) if self.client.taps else ()
        numbers = [*torch.tensor(counts, dtype=torch.int32).T, self.last, self.temperature]
        taps, numbers = ([one.contiguous().to(self.device) for one in some] for some in (taps, numbers))
        arguments = (input_batch(scheduled, self.device), taps, *numbers, depth)
        with self.cost():
            first = self.ranks[0].propose(*arguments)
        for tensor in taps:  # a CUDA graph writes the next step's to the same place
            tensor.zero_()
        first = first.tolist()
        assert first == self.ranks[1].propose(*arguments).tolist()
        ended = zip(plan, first, counts, strict=True)
        self.drafts |= {name: row[:depth] for name, row, (sampled, _) in ended if sampled}
        return first

    def count(self, name, *labels):
        self.drafter.publish()
        samples = (sample for family in self.series.collect() for sample in family.samples)
        return sum(s.value for s in samples if s.name == f"dspark:{name}" and set(labels) <= set(s.labels.values()))

    def check(self):
        """Every lease holds the committed text and its taps, and ending all requests frees everything."""
        self.finish()
        for name, slot in self.running.items():
            lease, text = self.link._slots.leases[slot], self.texts[name]
            assert (lease.tokens, lease.known) == (text, self.computed[name])
            if self.client.taps is None:
                assert lease.digest == prefix_digest(text[:-1], lease.start_digest)
                continue
            taps = taps_of(torch.tensor(text), torch.arange(len(text)))[lease.start : lease.known]
            assert bytes(lease.raw_taps(lease.start)) == taps.bfloat16().view(torch.int16).numpy().tobytes()
        self.finish(*self.running)
        check_link_idle(self.link)
        assert (self.count("tap_memory_bytes", "running"), self.wire.worker.free_slots) == (0, SLOTS)
        assert self.drafter.failures == 0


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
    with native.using(native.choice() if compiled else native.Choice(None, "test")):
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
    front, other = metrics_relay.RelayedSeries(directory), Metrics(DEPTH)

    def accepted():
        (family,) = (one for one in front.collect() if one.name == "dspark:spec_decode_num_accepted_tokens")
        return {sample.labels["engine"]: sample.value for sample in family.samples}

    runner.add("a", 0)
    runner.step(a=40)
    with metrics_relay.offered(runner.series, Options()):
        with metrics_relay.offered(metrics_relay.DraftingSeries(other, runner.client.contexts, 1), Options()):
            runner.step(a=3)
            runner.drafter.publish()
            assert accepted() == {"0": 3, "1": 0}
        assert accepted() == {"0": 3}


def test_the_benchmark_runs_both_modes():
    assert "2 requests, 2 of 5 drafts accepted, 32 bytes" in plugin_step.as_text(plugin_step.measure(2, 8, 2, 3))
